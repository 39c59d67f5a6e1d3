// The text area in which a value is edited, for a key or for an item of a queue.
import { escapedText, fromEscaped, plainText, valueBytes, valueText } from "../../lib/bytes.js";
import { formatJson, isJson } from "../../lib/json.js";
import { html, useMemo } from "../../lib/ui.js";
import { FORM_NOTES } from "./value.js";

/** `draft` has the fields of `valueText`, and `change` is called with the changed ones. `children` are further notes. */
export function ValueField({ label, rows, draft, change, children }) {
  const { text, form } = draft;
  const isValidJson = useMemo(() => form !== "escaped" && isJson(text), [text, form]);
  const isBrokenJson = form !== "escaped" && !isValidJson && /^\s*(\{|\[\s*["{[])/.test(text);
  const mayUnescape = useMemo(() => form !== "escaped" || plainText(fromEscaped(text)), [text, form]);
  const toggleEscapes = () =>
    change(
      form === "escaped" ? valueText(valueBytes(draft)) : { text: escapedText(valueBytes(draft)), form: "escaped" },
    );
  return html`
    <label for="edited-value">${label}</label>
    <textarea
      id="edited-value"
      class="data"
      rows=${rows}
      autocapitalize="off"
      spellcheck=${false}
      value=${text}
      onInput=${(event) => change({ text: event.target.value })}
    />
    <div class="row small">
      <label
        ><input type="checkbox" checked=${form === "escaped"} disabled=${!mayUnescape} onChange=${toggleEscapes} />
        Escapes, such as \\xff</label
      >
      ${isValidJson && html`<button class="text" onClick=${() => change({ text: formatJson(text) })}>Format JSON</button>`}
      ${isBrokenJson && html`<span class="caution">This is not valid JSON.</span>`}
      ${form === "crlf" && html`<span class="muted">${FORM_NOTES.crlf}</span>`} ${children}
    </div>
  `;
}
