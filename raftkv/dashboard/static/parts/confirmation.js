// The dialog that asks before an action that cannot be undone.
import { useAction } from "../lib/api.js";
import { html, useLayoutEffect, useRef } from "../lib/ui.js";
import { Button, Problem } from "./shell.js";

/** `act` returns the server's answer, which `onDone` gets unless it is a conflict. */
export function Confirmation({
  title,
  button,
  kind = "danger",
  enabled = true,
  act,
  onConflict,
  onDone,
  onClose,
  children,
}) {
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);
  const { run, isBusy, error } = useAction(async () => {
    const answer = await act();
    if (answer.conflict) {
      dialog.current?.querySelector("button").focus(); // on Cancel, so that a second Enter deletes nothing
      return onConflict(answer.conflict);
    }
    dialog.current?.close();
    onDone?.(answer);
  });
  const confirmOnEnter = (event) =>
    event.key === "Enter" && event.target.matches("input") && enabled && !isBusy && run();
  return html`
    <dialog class="card confirmation" ref=${dialog} aria-label=${title} onClose=${onClose} onKeyDown=${confirmOnEnter}>
      <h2>${title}</h2>
      ${children}
      <${Problem} text=${error} />
      <div class="row">
        <button onClick=${() => dialog.current.close()}>Cancel</button>
        <${Button} kind=${kind} enabled=${enabled && !isBusy} onClick=${run}>${button}<//>
      </div>
    </dialog>
  `;
}
