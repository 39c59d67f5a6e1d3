// The keys with a prefix, their changes as they happen, and the history of one key.
import { get, useStream } from "../lib/api.js";
import { number, plural } from "../lib/format.js";
import { html, useEffect, useState } from "../lib/ui.js";
import { Card, Empty, Heading, Problem, Table } from "../parts/shell.js";

const HISTORY_PAUSE_MS = 2000; // a history takes a read for each version, and a busy key changes all the time

function describe({ version, revision, bytes, lease }) {
  const facts = [`Version ${number(version)}`, `revision ${number(revision)}`, plural(bytes, "byte")];
  return [...facts, ...(lease ? [`lease ${lease}`] : [])].join(" · ");
}

function History({ item, revision, onClose }) {
  const [history, setHistory] = useState({ versions: [], revision: null });
  const [resting, setResting] = useState(false);
  useEffect(() => {
    if (resting || history.revision === revision) return;
    setResting(true);
    get("history", { key: item.id })
      .then(
        (found) => setHistory({ ...found, revision }),
        (error) => setHistory({ ...history, end: error.message }),
      )
      .then(() => setTimeout(() => setResting(false), HISTORY_PAUSE_MS));
  }, [revision, resting]);
  const version = (each) => html`
    <li>
      <p class="muted small">${describe(each)}</p>
      <pre>${each.value}</pre>
    </li>
  `;
  return html`
    <${Card} title="History" kind="history" aside=${html`<button onClick=${onClose}>Close</button>`}>
      <h3 class="data">${history.versions[0]?.key ?? item.key}</h3>
      <ol class="versions scroll" tabindex="0">
        ${history.versions.map(version)}
      </ol>
      <p class="muted small">${history.end}</p>
    <//>
  `;
}

function Changes({ changes, sampled }) {
  const row = (each) => html`
    <tr>
      <td>${number(each.revision)}</td>
      <td><span class="pill ${each.kind}">${each.kind}</span></td>
      <td class="data">${each.key}</td>
      <td class="data muted">${each.value}</td>
    </tr>
  `;
  return html`
    <${Card} title="Live watch" aside=${sampled && "Too many changes: some were left out. Narrow the prefix."}>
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
  const [chosen, setChosen] = useState(null);
  const { keys = [], count, changes = [], sampled, error } = useStream(`keys?${new URLSearchParams({ prefix })}`);
  const row = (item) => html`
    <tr key=${item.id} aria-current=${item.id === chosen?.id}>
      <td><button class="text data" onClick=${() => setChosen(item)}>${item.key}</button></td>
      <td class="data">${item.value}</td>
      <td>${number(item.version)}</td>
    </tr>
  `;
  const revision = keys.find((item) => item.id === chosen?.id)?.revision;
  return html`
    <${Heading} title="Keys" detail="Pick a key to see its history.">
      <input
        type="search"
        aria-label="Prefix"
        placeholder="Prefix, such as config/"
        autocapitalize="off"
        value=${prefix}
        onInput=${(event) => setPrefix(event.target.value)}
      />
    <//>
    <${Problem} text=${error} />
    <div class="columns ragged">
      <${Card}
        title="Keys"
        aside=${count > keys.length ? `the first ${keys.length} of ${number(count)}` : plural(count, "key")}
      >
        ${
          count === 0
            ? html`<${Empty} title=${prefix ? "No key has this prefix" : "No keys yet"} />`
            : html`<${Table} columns=${["Key", "Value", "Version"]}>${keys.map(row)}<//>`
        }
      <//>
      <div class="stack">
        ${chosen && html`<${History} key=${chosen.id} item=${chosen} revision=${revision} onClose=${() => setChosen(null)} />`}
        <${Changes} changes=${changes} sampled=${sampled} />
      </div>
    </div>
  `;
}
