// A table whose rows stay in their places while the pointer is over them, so that a click never reaches another row.
import { html, useRef, useState } from "../../lib/ui.js";
import { Table } from "../shell.js";

const ROWS_HELD_MAX = 100;

/**
 * Draws each of `rows`, which have an `id`, with `draw`. While the pointer is over the table, a row that has left the
 * list keeps its place with the field `hasLeft`, and new rows are added at the end. A change of `listId`, as when a page
 * is turned, lets go of the old rows. `children` take the place of a table without rows.
 */
export function SteadyTable({ columns, rows, draw, listId, children }) {
  const [heldListId, setHeldListId] = useState(null);
  const shown = useRef([]);
  if (heldListId === listId) {
    const current = new Map(rows.map((row) => [row.id, row]));
    const held = shown.current.map((row) => current.get(row.id) ?? { ...row, hasLeft: true });
    shown.current = [...held, ...rows.filter((row) => !held.includes(row))].slice(0, ROWS_HELD_MAX);
  } else {
    shown.current = rows;
  }
  if (!shown.current.length) return children;
  return html`
    <div class="steady" onPointerMove=${() => setHeldListId(listId)} onPointerLeave=${() => setHeldListId(null)}>
      <${Table} columns=${columns}>${shown.current.map(draw)}<//>
    </div>
  `;
}
