// The form that creates or edits a key. A save succeeds only if the key is still as the user last saw it.
import { post, useAction } from "../../lib/api.js";
import { escapedText, fromEscaped, plainText, toHex, valueBytes, valueText } from "../../lib/bytes.js";
import { number } from "../../lib/format.js";
import { formatJson, isJson } from "../../lib/json.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../lib/ui.js";
import { Button, Problem } from "../shell.js";
import { Difference, FORM_NOTES, Value } from "./value.js";

/** Unsaved edits by key, or by "" for a new key. They outlast the form, so that following a link loses nothing. */
export const drafts = new Map();
addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

function conflictText(current, isNew) {
  if (!current.revision) return "Not saved: the key has been deleted. Saving again creates it, without a lease.";
  return `Not saved: ${isNew ? "this key already exists" : "the key has changed since you opened it"}.`;
}

const Conflict = ({ conflict: { revision, bytes, mine } }) => html`
  <h3>Stored value, revision ${number(revision)}</h3>
  <${Value} bytes=${bytes} label="Stored value" />
  <h3>What your edit would change</h3>
  <${Difference} before=${bytes} after=${mine} />
`;

/** `version` is the one to edit. If `name` is "", the form asks for one, and starts with `suggestedName`. */
export function Editor({ name, suggestedName, version, onSaved, onCancel }) {
  const [draft, setDraft] = useState(
    () => drafts.get(name) ?? { ...valueText(version.bytes), nameText: suggestedName, revision: version.revision },
  );
  const change = (fields) => {
    drafts.set(name, { ...(drafts.get(name) ?? draft), ...fields });
    setDraft(drafts.get(name));
  };
  const { text, form, nameText, conflict } = draft;
  const key = name || fromEscaped(nameText);
  const {
    run: save,
    isBusy,
    error,
  } = useAction(async () => {
    const bytes = valueBytes(draft);
    const revision = conflict?.revision ?? draft.revision;
    const answer = await post("put", { key: toHex(key), value: btoa(bytes), revision });
    if (answer.conflict)
      return change({ conflict: { ...answer.conflict, bytes: atob(answer.conflict.value), mine: bytes } });
    drafts.delete(name);
    onSaved(key);
  });
  const cancel = () => {
    drafts.delete(name);
    onCancel();
  };
  const maySave = Boolean(key) && !isBusy;
  const element = useRef();
  useLayoutEffect(() => {
    const field = element.current.querySelector("input, textarea");
    field.focus();
    field.selectionStart = field.selectionEnd = name ? 0 : field.value.length;
  }, []);
  const isValidJson = useMemo(() => form !== "escaped" && isJson(text), [text, form]);
  const isBrokenJson = form !== "escaped" && !isValidJson && /^\s*(\{|\[\s*["{[])/.test(text);
  const mayUnescape = useMemo(() => form !== "escaped" || plainText(fromEscaped(text)), [text, form]);
  const toggleEscapes = () =>
    change(
      form === "escaped" ? valueText(valueBytes(draft)) : { text: escapedText(valueBytes(draft)), form: "escaped" },
    );
  // After a conflict, pressing the same keys again must not overwrite anything.
  useLayoutEffect(() => void (conflict && element.current.querySelector("textarea").focus()), [conflict]);
  const saveOnControlEnter = (event) =>
    event.key === "Enter" && (event.ctrlKey || event.metaKey) && maySave && !conflict && save();
  return html`
    <div class="editor" ref=${element} onKeyDown=${saveOnControlEnter}>
      ${
        !name &&
        html`<label>
          Key
          <input
            class="data"
            autocapitalize="off"
            spellcheck=${false}
            value=${nameText}
            onInput=${(event) => change({ nameText: event.target.value, conflict: null })}
          />
        </label>`
      }
      <label for="edited-value">${conflict ? "Your value" : "Value"}</label>
      <textarea
        id="edited-value"
        class="data"
        rows=${conflict ? 5 : 12}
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
        ${form === "crlf" && html`<span class="muted">${FORM_NOTES.crlf}</span>`}
        ${version.lease && html`<span class="muted">The key keeps its lease.</span>`}
      </div>
      <${Problem} text=${error || (conflict && conflictText(conflict, !draft.revision))} />
      <div class="row">
        <${Button} kind=${conflict ? "danger" : "primary"} enabled=${maySave} onClick=${save}
          >${conflict?.revision ? "Overwrite" : "Save"}<//
        >
        <button onClick=${cancel}>Cancel</button>
      </div>
      ${conflict?.revision > 0 && html`<${Conflict} conflict=${conflict} />`}
    </div>
  `;
}
