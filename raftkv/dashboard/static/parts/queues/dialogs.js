// The dialogs that confirm retrying or removing items.
import { post } from "../../lib/api.js";
import { keyText } from "../../lib/bytes.js";
import { number, plural } from "../../lib/format.js";
import { html, useState } from "../../lib/ui.js";
import { Confirmation } from "../confirmation.js";
import { Difference } from "../keys/value.js";
import { Problem } from "../shell.js";
import { fieldsOf, linkTo } from "./place.js";

const ACTIONS = {
  retry: { verb: "Retry", kind: "primary" },
  remove: { verb: "Remove", kind: "danger" },
};

/**
 * Retries or removes the item at `place`. `item` is the item as the user saw it. A `correction` has the bytes `before`
 * and `after`. The item is taken from a worker only if the user also ticks a box.
 */
export function ItemDialog({ action, place, item, correction, offersCorrection, ...callbacks }) {
  const { verb, kind } = ACTIONS[action];
  const [conflict, setConflict] = useState(null);
  const [force, setForce] = useState(false);
  const isClaimed = Boolean(conflict) || item.state === "claimed";
  const value = correction && btoa(correction.after);
  const claimWarning = html`
    <${Problem} text=${conflict && "Nothing was changed: a worker has claimed the item since you saw it."} />
    <p>A worker is processing this item. It loses its claim, but may already have done some or all of the work.</p>
    <label><input type="checkbox" checked=${force} onChange=${() => setForce(!force)} /> Take it from its worker</label>
  `;
  return html`
    <${Confirmation}
      title="${verb} this item${correction ? " with your value" : ""}?"
      button="${verb} the item"
      kind=${kind}
      enabled=${force || !isClaimed}
      act=${() => post(`${action}-item`, { ...fieldsOf(place), value, force })}
      onConflict=${setConflict}
      ...${callbacks}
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
      ${isClaimed && claimWarning}
    <//>
  `;
}

/** Retries or removes the dead letters that `counts` has counted, and no later ones. `deadNow` shows the progress. */
export function DeadLettersDialog({ action, place, counts: { dead, revision }, deadNow, ...callbacks }) {
  const { verb, kind } = ACTIONS[action];
  const [isRunning, setRunning] = useState(false);
  const act = () => {
    setRunning(true);
    return post(`${action}-dead`, { ...fieldsOf(place), revision }).finally(() => setRunning(false));
  };
  return html`
    <${Confirmation}
      title="${verb} all dead letters of this queue?"
      button="${verb} ${plural(dead, "dead letter")}"
      kind=${kind}
      act=${act}
      ...${callbacks}
    >
      <code>${keyText(place.queue)}</code>
      <p>
        ${
          action === "retry"
            ? "They go to the end of the queue, and their deliveries are counted anew."
            : "They are never delivered again. This cannot be undone."
        }
        ${" "}Items that die while this dialog is open are not included.
      </p>
      ${isRunning && html`<p class="muted" role="status">Working: ${number(deadNow)} left. Closing this dialog does not stop it.</p>`}
    <//>
  `;
}
