// The keys with a prefix, their changes as they happen, and the history of one key.
import { get } from "../lib/api.js";
import { number, plural } from "../lib/format.js";
import { html, useEffect, useRef, useState } from "../lib/ui.js";
import { usePagedStream } from "../parts/pager.js";
import { Card, Empty, Heading, Problem, Table } from "../parts/shell.js";

const VERSIONS_SHOWN = 20;

function describe({ version, revision, bytes, lease }) {
  if (!version) return `Deleted · revision ${number(revision)}`;
  const facts = [`Version ${number(version)}`, `revision ${number(revision)}`, plural(bytes, "byte")];
  return [...facts, ...(lease ? [`lease ${lease}`] : [])].join(" · ");
}

/** Returns the newest versions, each once. If both lists have a revision, the row from `preferredRows` is kept. */
function mergeVersions(rows, preferredRows) {
  const rowsByRevision = new Map([...rows, ...preferredRows].map((row) => [row.revision, row]));
  return [...rowsByRevision.values()].sort((one, other) => other.revision - one.revision).slice(0, VERSIONS_SHOWN);
}

/**
 * Reading a history takes one request for each version, so it is read only on demand. Later versions are added from
 * `liveRows`, which have only the start of a long value and may skip versions of a busy key.
 */
function History({ item, liveRows, onClose }) {
  const [history, setHistory] = useState({ versions: [] });
  const reload = () =>
    get("history", { key: item.id }).then(setHistory, (error) => setHistory({ versions: [], end: error.message }));
  useEffect(() => void reload(), []);
  const shownRows = useRef([]);
  const versions = (shownRows.current = mergeVersions([...liveRows, ...shownRows.current], history.versions));
  const hasLiveRows = history.versions.length > 0 && versions.some((row) => !history.versions.includes(row));
  const buttons = html`
    <div class="row"><button onClick=${reload}>Reload</button><button onClick=${onClose}>Close</button></div>
  `;
  const version = (each) => html`
    <li>
      <p class="muted small">${describe(each)}</p>
      ${each.version > 0 && html`<pre>${each.value}</pre>`}
    </li>
  `;
  return html`
    <${Card} title="History" kind="history" aside=${buttons}>
      <h3 class="data">${history.versions[0]?.key ?? item.key}</h3>
      <ol class="versions scroll" tabindex="0">
        ${versions.map(version)}
      </ol>
      <p class="muted small">
        ${hasLiveRows ? "Reload shows long values in full, and skipped versions." : history.end}
      </p>
    <//>
  `;
}

function Changes({ changes, sampled }) {
  const row = (each) => html`
    <tr key="${each.revision} ${each.kind} ${each.id}">
      <td>${number(each.revision)}</td>
      <td><span class="pill ${each.kind}">${each.kind}</span></td>
      <td class="data">${each.key}</td>
      <td class="data muted">${each.value}</td>
    </tr>
  `;
  return html`
    <${Card} title="Live watch" aside=${sampled && "Some changes may be missing. raftkv watch shows all."}>
      ${
        changes.length
          ? html`<${Table} columns=${["Revision", "Change", "Key", "Value"]}>${changes.map(row)}<//>`
          : html`<${Empty} title="No change yet" command="raftkv put greeting hello">Changes appear as they happen.<//>`
      }
    <//>
  `;
}

export function Keys() {
  const [prefix, setPrefix] = useState("");
  const [selectedKey, setSelectedKey] = useState(null);
  const { keys = [], count, changes = [], sampled, error, pager } = usePagedStream("keys", prefix);
  const changePrefix = (event) => {
    setPrefix(event.target.value);
    setSelectedKey(null);
  };
  const row = (item) => html`
    <tr key=${item.id} aria-current=${item.id === selectedKey?.id}>
      <td><button class="text data" onClick=${() => setSelectedKey(item)}>${item.key}</button></td>
      <td class="data">${item.value}</td>
      <td>${number(item.version)}</td>
    </tr>
  `;
  const liveRows = [...changes, ...keys].filter((item) => item.id === selectedKey?.id);
  const total = count > keys.length ? `about ${number(count)}` : pager && "many";
  return html`
    <${Heading} title="Keys" detail="Pick a key to see its history.">
      <input
        type="search"
        aria-label="Prefix"
        placeholder="Prefix, such as config/"
        autocapitalize="off"
        value=${prefix}
        onInput=${changePrefix}
      />
    <//>
    <${Problem} text=${error} />
    <div class="columns ragged">
      <${Card} title="Keys" aside=${total ? `${keys.length} of ${total}` : plural(count, "key")}>
        ${
          count === 0 && !keys.length
            ? html`<${Empty} title=${prefix ? "No key has this prefix" : "No keys yet"} />`
            : html`<${Table} columns=${["Key", "Value", "Version"]}>${keys.map(row)}<//>`
        }
        ${pager}
      <//>
      <div class="stack">
        ${selectedKey && html`<${History} key=${selectedKey.id} item=${selectedKey} liveRows=${liveRows} onClose=${() => setSelectedKey(null)} />`}
        <${Changes} changes=${changes} sampled=${sampled} />
      </div>
    </div>
  `;
}
