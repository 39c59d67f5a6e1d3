// The nodes as a table, with the ends of their logs one below the other.
import { number, standing, termClass } from "../lib/format.js";
import { html } from "../lib/ui.js";
import { Card } from "./shell.js";

const ENTRIES_SHOWN = 12;

function Entries({ node, first }) {
  const { log = [], last = 0, commit = 0 } = node;
  if (log.length && last < first) return html`<span class="muted small">ends at entry ${number(last)}</span>`;
  const cell = (_, offset) => {
    const index = first + offset;
    const term = log[log.length - 1 - (last - index)];
    if (term == null) return html`<span class="entry"></span>`;
    const state = index <= commit ? "committed" : "uncommitted";
    return html`<span class="entry ${state} ${termClass(term)}" title="entry ${index}, term ${term}, ${state}"
      >${term}</span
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
      <td class="number">${number(node.lag)}</td>
    </tr>
  `;
  return html`
    <${Card} title="Logs" aside="Each box is an entry with its term. Filled: committed.">
      <table class="logs">
        <thead>
          <tr>
            <th>Node</th>
            <th>Entries from ${number(first)}</th>
            <th class="number" title="Committed entries that the node has not applied">Lag</th>
          </tr>
        </thead>
        <tbody>
          ${nodes.map(row)}
        </tbody>
      </table>
    <//>
  `;
}
