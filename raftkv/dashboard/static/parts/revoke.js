// The button that revokes a lease, after asking.
import { post } from "../lib/api.js";
import { html, useState } from "../lib/ui.js";
import { Confirmation } from "./confirmation.js";

/** `effect` says what revoking would do. */
export function Revoke({ lease, effect }) {
  const [isAsking, setAsking] = useState(false);
  return html`
    <button class="text revoke" aria-label="Revoke lease ${lease}" onClick=${() => setAsking(true)}>Revoke</button>
    ${
      isAsking &&
      html`
        <${Confirmation}
          title="Revoke lease ${lease}?"
          button="Revoke the lease"
          act=${() => post("revoke", { lease })}
          onClose=${() => setAsking(false)}
        >
          <p>${effect} This cannot be undone.</p>
        <//>
      `
    }
  `;
}
