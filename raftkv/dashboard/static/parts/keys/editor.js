// The form that creates or edits a key. A save succeeds only if the key is still as the user last saw it.
import { post, useAction } from "../../lib/api.js";
import { ESCAPES_HINT, fromEscaped, hasEscapes, keyText, toHex, valueBytes, valueText } from "../../lib/bytes.js";
import { number, plural } from "../../lib/format.js";
import { html, useLayoutEffect, useMemo, useRef, useSettled, useState } from "../../lib/ui.js";
import { Button, Problem } from "../shell.js";
import { Difference, Value } from "./value.js";
import { ValueField } from "./value_field.js";

const COMPARISON_PAUSE_MS = 100; // comparing large values after each keystroke would slow down typing

/** Unsaved edits by key, or by "" for a new key. They outlast the form, so that following a link loses nothing. */
export const drafts = new Map();
addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

function conflictText(current, isNew) {
  if (!current.revision) return "Not saved: the key has been deleted. Saving again creates it, without a lease.";
  return `Not saved: ${isNew ? "this key already exists" : "the key has changed since you opened it"}.`;
}

function Conflict({ draft }) {
  const { revision, bytes } = draft.conflict;
  const settledDraft = useSettled(draft, COMPARISON_PAUSE_MS);
  const mine = useMemo(() => valueBytes(settledDraft), [settledDraft]);
  return html`
    <h3>Stored value, revision ${number(revision)}</h3>
    <${Value} bytes=${bytes} label="Stored value" />
    <h3>What your edit would change</h3>
    <${Difference} before=${bytes} after=${mine} />
  `;
}

/** The field for a new key's name. If `text` has escapes, it also shows the key that they make. */
function NameField({ text, onInput }) {
  const key = fromEscaped(text);
  const result = html`The key will be <span class="data">${keyText(key)}</span> (${plural(key.length, "byte")}).`;
  return html`
    <label>
      Key
      <input
        class="data"
        aria-describedby="name-hint"
        autocapitalize="off"
        spellcheck=${false}
        value=${text}
        onInput=${(event) => onInput(event.target.value)}
      />
    </label>
    <p id="name-hint" class="small ${hasEscapes(text) ? "caution" : "muted"}">
      ${ESCAPES_HINT} ${hasEscapes(text) && result}
    </p>
  `;
}

/** `version` is the one to edit. If `name` is "", the form asks for one, and starts with `suggestedName`. */
export function Editor({ name, suggestedName, version, onSaved, onCancel }) {
  const [draft, setDraft] = useState(
    () => drafts.get(name) ?? { ...valueText(version.bytes), nameText: suggestedName, revision: version.revision },
  );
  const change = (fields) => {
    drafts.set(name, { ...(drafts.get(name) ?? draft), ...fields });
    setDraft(drafts.get(name));
  };
  const { nameText, conflict } = draft;
  const key = name || fromEscaped(nameText);
  const {
    run: save,
    isBusy,
    error,
  } = useAction(async () => {
    const revision = conflict?.revision ?? draft.revision;
    const answer = await post("put", { key: toHex(key), value: btoa(valueBytes(draft)), revision });
    if (answer.conflict) return change({ conflict: { ...answer.conflict, bytes: atob(answer.conflict.value) } });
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
  // After a conflict, pressing the same keys again must not overwrite anything.
  useLayoutEffect(() => void (conflict && element.current.querySelector("textarea").focus()), [conflict]);
  const saveOnControlEnter = (event) =>
    event.key === "Enter" && (event.ctrlKey || event.metaKey) && maySave && !conflict && save();
  return html`
    <div class="editor" ref=${element} onKeyDown=${saveOnControlEnter}>
      ${!name && html`<${NameField} text=${nameText} onInput=${(typed) => change({ nameText: typed, conflict: null })} />`}
      <${ValueField} label=${conflict ? "Your value" : "Value"} rows=${conflict ? 5 : 12} ...${{ draft, change }}>
        ${version.lease && html`<span class="muted">The key keeps its lease.</span>`}
      <//>
      <${Problem} text=${error || (conflict && conflictText(conflict, !draft.revision))} />
      <div class="row">
        <${Button} kind=${conflict ? "danger" : "primary"} enabled=${maySave} onClick=${save}
          >${conflict?.revision ? "Overwrite" : "Save"}<//
        >
        <button onClick=${cancel}>Cancel</button>
      </div>
      ${conflict?.revision > 0 && html`<${Conflict} draft=${draft} />`}
    </div>
  `;
}
