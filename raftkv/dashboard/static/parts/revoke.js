// The button that revokes a lease, after asking.
import { post } from "../lib/api.js";
import { html, useState } from "../lib/ui.js";
import { Confirmation } from "./confirmation.js";

/** `effect` says what revoking would do. A shared lease is revoked only if the user also ticks a box. */
export function Revoke({ lease, effect, isShared = false }) {
  const [isAsking, setAsking] = useState(false);
  const [force, setForce] = useState(false);
  const ask = () => {
    setForce(false);
    setAsking(true);
  };
  const sharedWarning = html`
    <p>Keys that were written with a TTL share this lease. To remove one of them, delete the key instead.</p>
    <label><input type="checkbox" checked=${force} onChange=${() => setForce(!force)} /> Delete all of its keys</label>
  `;
  return html`
    <button class="text revoke" aria-label="Revoke lease ${lease}" onClick=${ask}>Revoke</button>
    ${
      isAsking &&
      html`
        <${Confirmation}
          title="Revoke lease ${lease}?"
          button="Revoke the lease"
          enabled=${force || !isShared}
          act=${() => post("revoke", { lease, force })}
          onClose=${() => setAsking(false)}
        >
          <p>${effect} This cannot be undone.</p>
          ${isShared && sharedWarning}
        <//>
      `
    }
  `;
}
