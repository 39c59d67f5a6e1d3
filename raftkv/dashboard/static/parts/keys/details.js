// One key: its value, its versions, and the buttons that change it.
import { saveFile, useFetched } from "../../lib/api.js";
import { keyText, plainText, toArray, toHex } from "../../lib/bytes.js";
import { number, plural } from "../../lib/format.js";
import { isJson } from "../../lib/json.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../lib/ui.js";
import * as queues from "../queues/place.js";
import { Card, Choice, Problem } from "../shell.js";
import { DeleteKey } from "./deletion.js";
import { drafts, Editor } from "./editor.js";
import { folderOf, goTo, linkTo, placeOf } from "./place.js";
import { Difference, Value } from "./value.js";

const ABSENT = { revision: 0, bytes: "" };

/** Reads the key as of a revision. `bytes` is undefined until then. */
function useVersion(key, revision, trigger) {
  const version = useFetched(revision === undefined ? null : "value", { key: toHex(key), revision }, trigger);
  return useMemo(() => ({ ...version, bytes: version.value && atob(version.value) }), [version]);
}

function describe({ version, revision, bytes, lease }) {
  const facts = [`Version ${number(version)}`, `revision ${number(revision)}`, plural(bytes.length, "byte")];
  return [...facts, ...(lease ? [`lease ${lease}`] : [])].join(" · ");
}

/** Compares two versions. `to` is null for the latest one, and `from` is null for the one before `to`. */
function History({ name, history: { versions, end }, latest }) {
  const [chosen, setChosen] = useState({ from: null, to: null });
  const to = chosen.to ?? versions[0];
  const from = chosen.from ?? versions.find((each) => each.revision < to.revision);
  const before = useVersion(name, from?.at);
  const chosenAfter = useVersion(name, chosen.to?.at);
  const after = chosen.to ? chosenAfter : latest;
  const select = (label, field, current) => {
    // A chosen version stays in the list when newer ones push it out.
    const options =
      current && !versions.some((each) => each.revision === current.revision) ? [...versions, current] : versions;
    const choose = (event) => setChosen({ from, to, [field]: options[event.target.selectedIndex] });
    const option = ({ version, revision }) =>
      html`<option selected=${revision === current?.revision}>
        Version ${number(version)} (revision ${number(revision)})
      </option>`;
    return html`<label
      ><span class="muted">${label}</span
      ><select aria-label=${label} onChange=${choose}>
        ${options.map(option)}
      </select></label
    >`;
  };
  const isLoaded = before.bytes !== undefined && after.bytes !== undefined;
  return html`
    ${from ? html`<div class="row versions-compared">${select("From", "from", from)}${select("To", "to", to)}</div>` : html`<p>There is no other version to compare with.</p>`}
    <${Problem} text=${before.error || after.error} />
    ${
      from &&
      isLoaded &&
      html`
        <${Difference} before=${before.bytes} after=${after.bytes} />
        <details>
          <summary>The whole value of version ${number(from.version)}</summary>
          <${Value} bytes=${before.bytes} label="Earlier value" />
        </details>
      `
    }
    <p class="muted small">Oldest version listed: ${number(versions.at(-1).version)}. ${end}</p>
  `;
}

function CopyButton({ text, children }) {
  const [label, setLabel] = useState("");
  const copy = async () => {
    setLabel(
      await navigator.clipboard.writeText(text()).then(
        () => "Copied",
        () => "Not copied",
      ),
    );
    setTimeout(() => setLabel(""), 1500);
  };
  return (
    navigator.clipboard && html`<button class="text" aria-live="polite" onClick=${copy}>${label || children}</button>`
  );
}

const CloseLink = ({ place }) => html`<a href=${linkTo({ ...place, key: undefined })}>Close</a>`;

const QueueNote = ({ item }) => html`
  <p>
    This key belongs to an item of a queue, which would count an edit as a delivery.${" "}
    <a href=${queues.linkTo(queues.placeOf(item))}>Open the item under Queues</a> to correct, retry or remove it.
  </p>
`;

/** `trigger` is for `useFetched`, and `onWritten` sets it off. */
export function KeyDetails({ place, mayWrite, trigger, onWritten }) {
  const name = place.key;
  const history = useFetched("history", { key: toHex(name) }, trigger);
  const latest = useVersion(name, history.versions && 0, { now: history.versions?.[0]?.revision });
  const [action, setAction] = useState(drafts.has(name) ? "edit" : "");
  const [chosenTab, setTab] = useState("formatted");
  const heading = useRef();
  useLayoutEffect(() => void (action || heading.current.focus()), [action === "edit"]);
  const plain = useMemo(() => latest.bytes && plainText(latest.bytes), [latest]);
  const hasJson = useMemo(() => plain && isJson(plain.text), [plain]);
  const tabs = [
    ["formatted", hasJson ? "Formatted" : "Value"],
    ...(hasJson ? [["raw", "Raw"]] : []),
    ["history", "History"],
  ];
  const tab = chosenTab === "raw" && !hasJson ? "formatted" : chosenTab;
  const endAction = () => setAction("");
  const onSaved = () => (endAction(), onWritten());
  const onDone = () => (goTo({ ...place, key: undefined }), onWritten());
  const download = () =>
    saveFile(new Blob([toArray(latest.bytes)]), keyText(name.slice(folderOf(name).length)) || "value");
  const copiedValue = () => (plain.form === "crlf" ? plain.text.replaceAll("\n", "\r\n") : plain.text);
  const mayEdit = mayWrite && !history.queueItem;
  const content = () => {
    if (action === "edit")
      return html`<${Editor} name=${name} version=${latest} onSaved=${onSaved} onCancel=${endAction} />`;
    if (!latest.revision) {
      return html`
        <p class="muted">This key does not exist.</p>
        ${mayEdit && html`<div><button onClick=${() => setAction("edit")}>Create it</button></div>`}
      `;
    }
    return html`
      <p class="muted small">${describe(latest)}</p>
      <div class="row spread">
        <${Choice} label="Show" options=${tabs} value=${tab} onChange=${setTab} />
        ${
          mayWrite &&
          html`<div class="row">
            ${mayEdit && html`<button onClick=${() => setAction("edit")}>Edit</button>`}
            <button class="risky" onClick=${() => setAction("delete")}>Delete</button>
          </div>`
        }
      </div>
      ${
        tab === "history"
          ? history.versions.length > 0 && html`<${History} name=${name} history=${history} latest=${latest} />`
          : html`<${Value} bytes=${latest.bytes} raw=${tab === "raw"} />`
      }
      <div class="row links small">
        <${CopyButton} text=${() => new URL(linkTo(placeOf(name)), location.href).href}>Copy link<//>
        ${plain && html`<${CopyButton} text=${copiedValue}>Copy value<//>`}
        <button class="text" onClick=${download}>Download</button>
      </div>
    `;
  };
  return html`
    <${Card} title="Key" kind="key-details" aside=${html`<${CloseLink} place=${place} />`}>
      <h3 class="data key-name" tabindex="-1" ref=${heading}>${keyText(name)}</h3>
      <${Problem} text=${history.error || latest.error} />
      ${history.queueItem && html`<${QueueNote} item=${history.queueItem} />`}
      ${latest.bytes !== undefined && content()}
      ${action === "delete" && html`<${DeleteKey} name=${name} version=${latest} onDone=${onDone} onClose=${endAction} />`}
    <//>
  `;
}

export function NewKey({ place, onWritten }) {
  const onSaved = (key) => (location.replace(linkTo(placeOf(key))), onWritten());
  return html`
    <${Card} title="New key" kind="key-details">
      <${Editor}
        name=""
        suggestedName=${keyText(place.prefix)}
        version=${ABSENT}
        onSaved=${onSaved}
        onCancel=${() => goTo({ ...place, key: undefined })}
      />
    <//>
  `;
}
