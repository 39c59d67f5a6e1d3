// The nodes as a table, with the ends of their logs one below the other.
import { number, standing, termClass } from "../lib/format.js";
import { html } from "../lib/ui.js";
import { Card } from "./shell.js";

const ENTRIES_SHOWN = 12;

/** A box has room for four digits, or three on a phone. The table's header has the whole index. */
function shortIndex(index) {
  const digits = String(index);
  return html`<i>${digits.length > 4 ? "…" : digits.slice(0, -3)}</i>${digits.slice(-3)}`;
}

function Entries({ node, first }) {
  const { log = [], last, commit = 0 } = node;
  if (last == null) return html`<span class="muted small">not reported</span>`;
  if (last && last < first) return html`<span class="muted small">ends at entry ${number(last)}</span>`;
  const cell = (_, offset) => {
    const index = first + offset;
    if (index > last) return html`<span class="entry"></span>`;
    const term = log[log.length - 1 - (last - index)];
    const state = term == null ? "compacted" : index <= commit ? "committed" : "uncommitted";
    const words = {
      compacted: "in a snapshot",
      committed: `term ${term}, committed`,
      uncommitted: `term ${term}, not known to be committed`,
    };
    return html`<span class="entry ${state} ${termClass(term)}" title="entry ${index}, ${words[state]}"
      ><b class="index">${shortIndex(index)}</b>${term != null && html`<span class="term">${term}</span>`}</span
    >`;
  };
  return html`<div class="entries">${Array.from({ length: ENTRIES_SHOWN }, cell)}</div>`;
}

export function Logs({ nodes }) {
  const first = Math.max(ENTRIES_SHOWN, ...nodes.map((node) => node.last ?? 0)) - ENTRIES_SHOWN + 1;
  const row = (node) => html`
    <tr key=${node.name}>
      <th scope="row">${node.name} <span class="standing ${standing(node)}">${standing(node)}</span></th>
      <td><${Entries} node=${node} first=${first} /></td>
      <td class="number">${number(node.process === "silent" ? null : node.lag)}</td>
    </tr>
  `;
  return html`
    <${Card} title="Logs" aside="Each box is an entry: its index, and t for its term. Filled: committed.">
      <table class="logs">
        <thead>
          <tr>
            <th>Node</th>
            <th>Entries${nodes.some((node) => node.last != null) ? ` from ${number(first)}` : ""}</th>
            <th
              class="number"
              title="Entries that the node lacks from the leader's log, or else from the most up-to-date one"
            >
              Lag
            </th>
          </tr>
        </thead>
        <tbody>
          ${nodes.map(row)}
        </tbody>
      </table>
    <//>
  `;
}
