// Starts the page, for a live cluster or for the simulator.
//
//   lib/     helpers that draw nothing
//   parts/   components that several views use
//   views/   one file for each view
//
// All text reaches the document through Preact, which never reads it as HTML. In a template, a line break beside
// a `${}` or a tag leaves no space.
import { greet } from "./lib/api.js";
import { connection } from "./lib/commands.js";
import { ignoreAccidentalRepeats } from "./lib/repeats.js";
import { html, render } from "./lib/ui.js";
import { Empty, Shell } from "./parts/shell.js";
import { Live } from "./views/live.js";
import { Simulator } from "./views/simulator.js";

ignoreAccidentalRepeats();
const root = document.getElementById("app");
try {
  const hello = await greet();
  Object.assign(connection, { clientFlags: hello.clientFlags ?? "", killCommand: hello.killCommand });
  render(html`<${hello.lessons ? Simulator : Live} hello=${hello} />`, root);
} catch (error) {
  render(html`<${Shell}><${Empty} title="This page cannot show the cluster">${error.message}<//><//>`, root);
}
