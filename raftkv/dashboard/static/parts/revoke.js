// The button that revokes a lease, and the question that it asks first.
import { post } from "../lib/api.js";
import { html, useEffect, useRef, useState } from "../lib/ui.js";
import { Problem } from "./shell.js";

function Question({ lease, effect, onClose }) {
  const dialog = useRef();
  const [problem, setProblem] = useState("");
  useEffect(() => dialog.current.showModal(), []);
  const close = () => dialog.current?.close();
  const revoke = () => post("revoke", { lease }).then(close, (error) => setProblem(error.message));
  return html`
    <dialog class="card revoke" ref=${dialog} aria-label="Revoke the lease" onClose=${onClose}>
      <h2>Revoke lease <span class="data">${lease}</span>?</h2>
      <p>${effect} This cannot be undone.</p>
      <${Problem} text=${problem} />
      <div class="row">
        <button onClick=${close}>Cancel</button>
        <button class="danger" onClick=${revoke}>Revoke the lease</button>
      </div>
    </dialog>
  `;
}

/** `effect` says what revoking would do. */
export function Revoke({ lease, effect }) {
  const [isAsking, setAsking] = useState(false);
  return html`
    <button class="text revoke" aria-label="Revoke lease ${lease}" onClick=${() => setAsking(true)}>Revoke</button>
    ${isAsking && html`<${Question} ...${{ lease, effect }} onClose=${() => setAsking(false)} />`}
  `;
}
