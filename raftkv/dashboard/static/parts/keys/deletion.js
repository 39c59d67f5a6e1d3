// The dialogs that confirm a deletion.
import { post, useFetched } from "../../lib/api.js";
import { fromEscaped, keyText, toHex } from "../../lib/bytes.js";
import { plural } from "../../lib/format.js";
import { html, useState } from "../../lib/ui.js";
import { Confirmation } from "../confirmation.js";
import { Problem } from "../shell.js";
import { Difference } from "./value.js";

export function DeleteKey({ name, version, ...callbacks }) {
  const [seen] = useState(version); // later versions do not count, because the dialog covers them
  const [conflict, setConflict] = useState(null);
  const remove = async () => {
    const answer = await post("delete", { key: toHex(name), revision: (conflict ?? seen).revision });
    return answer.conflict?.revision ? answer : {}; // a key that is already gone is no conflict
  };
  return html`
    <${Confirmation}
      title="Delete this key?"
      button="Delete key"
      act=${remove}
      onConflict=${setConflict}
      ...${callbacks}
    >
      <code>${keyText(name)}</code>
      ${
        conflict &&
        html`
          <${Problem} text="Not deleted: the key has changed since you saw it." />
          <${Difference} before=${seen.bytes} after=${atob(conflict.value)} />
        `
      }
    <//>
  `;
}

export function DeletePrefix({ prefix, ...callbacks }) {
  const first = useFetched("count", { prefix: toHex(prefix) });
  const [conflict, setConflict] = useState(null);
  const [typed, setTyped] = useState("");
  const { count, revision } = conflict ?? first;
  return html`
    <${Confirmation}
      title="Delete every key with this prefix?"
      button=${count === undefined ? "Counting…" : `Delete ${plural(count, "key")}`}
      enabled=${count > 0 && fromEscaped(typed) === prefix}
      act=${() => post("delete-prefix", { prefix: toHex(prefix), revision })}
      onConflict=${setConflict}
      ...${callbacks}
    >
      <code>${keyText(prefix)}</code>
      <p>This includes all subfolders, and cannot be undone.</p>
      <label>
        Type the prefix to confirm
        <input
          class="data"
          autofocus
          autocapitalize="off"
          spellcheck=${false}
          onInput=${(event) => setTyped(event.target.value)}
        />
      </label>
      <${Problem} text=${first.error || (conflict && "Not deleted: keys have been added. Check the new number.")} />
    <//>
  `;
}
