// The dialogs that confirm retrying or removing items. Their `onDone` gets a sentence that says what was done.
import { post } from "../../lib/api.js";
import { fromHex, keyText } from "../../lib/bytes.js";
import { number, plural } from "../../lib/format.js";
import { html, useState } from "../../lib/ui.js";
import { Confirmation } from "../confirmation.js";
import { Difference } from "../keys/value.js";
import { Problem } from "../shell.js";
import { fieldsOf, linkTo } from "./place.js";

const ACTIONS = {
  retry: { verb: "Retry", past: "Retried", kind: "primary" },
  remove: { verb: "Remove", past: "Removed", kind: "danger" },
};
const CHANGED = "Nothing was changed: somebody has edited the item since you saw it. Cancel, and compare again.";

/**
 * Retries or removes the item at `place`. `item` is the item as the user saw it. A `correction` has the bytes `before`
 * and `after`, and the `digest` of `before`. The item is taken from a worker only if the user also ticks a box.
 */
export function ItemDialog({ action, place, item, correction, offersCorrection, onDone, onClose }) {
  const { verb, past, kind } = ACTIONS[action];
  const [conflict, setConflict] = useState(null);
  const [force, setForce] = useState(false);
  const isClaimed = conflict === "claimed" || item.state === "claimed";
  const value = correction && btoa(correction.after);
  const claimWarning = html`
    <${Problem} text=${conflict === "claimed" && "Nothing was changed: a worker has claimed the item since you saw it."} />
    <p>A worker is processing this item. It loses its claim, but may already have done some or all of the work.</p>
    <label><input type="checkbox" checked=${force} onChange=${() => setForce(!force)} /> Take it from its worker</label>
  `;
  return html`
    <${Confirmation}
      title="${verb} this item${correction ? " with your value" : ""}?"
      button="${verb} the item"
      kind=${kind}
      enabled=${conflict !== "changed" && (force || !isClaimed)}
      act=${() => post(`${action}-item`, { ...fieldsOf(place), value, digest: correction?.digest, force })}
      onConflict=${setConflict}
      onDone=${({ item: id }) => onDone(`${past} the item${id ? ` as ${keyText(fromHex(id))}` : ""}.`)}
      onClose=${onClose}
    >
      <code>${keyText(place.item)}</code>
      ${correction ? html`<${Difference} ...${correction} />` : item.preview && html`<code>${item.preview}</code>`}
      <p>
        ${
          action === "retry"
            ? "The item goes to the end of the queue with a new ID, and its deliveries are counted anew."
            : "The item is never delivered again. This cannot be undone."
        }
      </p>
      ${action === "retry" && offersCorrection && html`<p><a href=${linkTo(place)}>Open the item</a> to correct its value first.</p>`}
      ${action === "retry" && item.state === "delayed" && html`<p>Its delay ends, so a worker may take it at once.</p>`}
      ${isClaimed && claimWarning}
      <${Problem} text=${conflict === "changed" && CHANGED} />
    <//>
  `;
}

/** Retries or removes the dead letters that `counts` has counted, and no later ones. `deadNow` shows the progress. */
export function DeadLettersDialog({ action, place, counts: { dead, revision }, deadNow, onDone, onClose }) {
  const { verb, past, kind } = ACTIONS[action];
  const [isRunning, setRunning] = useState(false);
  const act = () => {
    setRunning(true);
    return post(`${action}-dead`, { ...fieldsOf(place), revision }).finally(() => setRunning(false));
  };
  const report = ({ count }) =>
    onDone(`${past} ${plural(count, "dead letter")}.${count < dead ? " The others are claimed or were gone." : ""}`);
  return html`
    <${Confirmation}
      title="${verb} all dead letters of this queue?"
      button="${verb} ${plural(dead, "dead letter")}"
      kind=${kind}
      act=${act}
      onDone=${report}
      onClose=${onClose}
    >
      <code>${keyText(place.queue)}</code>
      <p>
        ${
          action === "retry"
            ? "They go to the end of the queue, and their deliveries are counted anew."
            : "They are never delivered again. This cannot be undone."
        }
        ${" "}Items that die while this dialog is open, or that somebody has claimed, are not included.
      </p>
      ${isRunning && html`<p class="muted" role="status">Working: ${number(deadNow)} left. Closing this dialog does not stop it.</p>`}
    <//>
  `;
}
