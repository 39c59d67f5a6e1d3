// Takes the place of a list whose keys the user may not read, and offers the prefixes that their roles allow.
import { fromHex, keyText } from "../lib/bytes.js";
import { html } from "../lib/ui.js";
import { Empty } from "./shell.js";

export function ReadablePrefixes({ ids, linkFor }) {
  const link = (id) => html`<a class="data" href=${linkFor(fromHex(id))}>${keyText(fromHex(id))}</a><br />`;
  return html`<${Empty} title="You may not read all of these keys">
    Enter a prefix that your roles allow.<br />${ids.map(link)}
  <//>`;
}
