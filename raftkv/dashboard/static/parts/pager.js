// A list that the server streams one page at a time, and the buttons that turn its pages.
import { useStream } from "../lib/api.js";
import { html, useMemo, useState } from "../lib/ui.js";
import { Button } from "./shell.js";

/** Returns the fields of the current page, plus `pager`: the buttons, or false if there is only one page. */
export function usePagedStream(path, query = {}) {
  // `cursors` identifies each page after the first, up to the current one. A new query starts at the first page.
  const listId = useMemo(() => Symbol(), [JSON.stringify(query)]);
  const [position, setPosition] = useState({});
  const cursors = position.listId === listId ? position.cursors : [];
  const cursor = cursors.at(-1) ?? "";
  const page = useStream(`${path}?${new URLSearchParams({ ...query, cursor })}`);
  const goBack = () => setPosition({ listId, cursors: cursors.slice(0, -1) });
  const goForward = () => setPosition({ listId, cursors: [...cursors, page.next] });
  const pager =
    Boolean(cursor || page.next) &&
    html`
      <div class="row pager" role="group" aria-label="Pages">
        <${Button} repeatable enabled=${cursor} onClick=${goBack}>Previous<//>
        <span class="muted">Page ${cursors.length + 1}</span>
        <${Button} repeatable enabled=${page.next && page.next !== cursor} onClick=${goForward}>Next<//>
      </div>
    `;
  return { ...page, pager };
}
