// The keys and folders under a prefix, or the results of a search there.
import { useFetched } from "../../lib/api.js";
import { fromHex, keyText, toHex } from "../../lib/bytes.js";
import { number, plural } from "../../lib/format.js";
import { html, useLayoutEffect, useRef, useState } from "../../lib/ui.js";
import { Button, Card, Empty, Problem, Table } from "../shell.js";
import { DeletePrefix } from "./deletion.js";
import { folderOf, goTo, linkTo, placeOf } from "./place.js";
import { shorten } from "./value.js";

const NAME_END_LENGTH = 50;
const FOLDER_ICON = "M1 3a1 1 0 0 1 1-1h4l1.5 2H14a1 1 0 0 1 1 1v8a1 1 0 0 1-1 1H2a1 1 0 0 1-1-1z";
const KEY_ICON = "M3 1h7l3 3v11H3zm1 1v12h8V5H9V2z";

export const shortName = (bytes) => shorten(keyText(bytes), NAME_END_LENGTH);

/** For the link to each later page: where the previous page starts, and how many keys a search has seen before it. */
const earlierPages = new Map();

function Breadcrumbs({ prefix }) {
  let path = "";
  const crumb = (name) =>
    html`<li><a class="data" href=${linkTo({ prefix: (path += name) })}>${shortName(name)}</a></li>`;
  return html`
    <ol class="breadcrumbs" aria-label="Folders">
      <li><a href=${linkTo({ prefix: "" })}>All keys</a></li>
      ${prefix.match(/[^/]*\/|[^/]+/g)?.map(crumb)}
    </ol>
  `;
}

function moveWithArrows(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step) return;
  const links = [...event.currentTarget.querySelectorAll("td a")];
  links[links.indexOf(event.target) + step]?.focus();
  event.preventDefault();
}

function Rows({ place, rows, denied, showsValues }) {
  const row = ({ id, folder, version, leased, value }) => {
    const key = fromHex(id);
    const name = denied ? key : key.slice(folderOf(place.prefix).length);
    const target = folder ? { prefix: key } : denied ? placeOf(key) : { ...place, key };
    return html`
      <tr key="${folder} ${id}" aria-current=${!folder && key === place.key}>
        <td>
          <a class="entry-name ${folder ? "folder" : ""}" href=${linkTo(target)}>
            <svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${folder ? FOLDER_ICON : KEY_ICON} /></svg>
            ${name ? html`<span class="data">${shortName(name)}</span>` : html`<span><span class="data">${shortName(key)}</span> <em>(the key itself)</em></span>`}
            ${leased && html`<span class="pill">lease</span>`}
          </a>
        </td>
        ${showsValues && html`<td class="data muted"><div class="preview">${value}</div></td>`}
        <td class="muted">${version && number(version)}</td>
      </tr>
    `;
  };
  const columns = ["Name", ...(showsValues ? ["Value"] : []), "Version"];
  return html`<div onKeyDown=${moveWithArrows}><${Table} columns=${columns}>${rows.map(row)}<//></div>`;
}

/** Updates a page with the stream's first keys and latest changes, which arrive sooner than a new page. */
function updatedRows(page, { keys = [], changes = [] }, { prefix, search, start }) {
  const rows = new Map(page.rows.map((row) => [row.id, row]));
  const keyRow = (item) => ({ ...item, leased: Boolean(item.lease) });
  for (const item of search ? [] : keys) {
    if (item.id < toHex(start) || (page.next && item.id >= page.next)) continue;
    const folderLength = fromHex(item.id).indexOf("/", prefix.length) + 1;
    const row = folderLength ? { id: item.id.slice(0, 2 * folderLength), folder: true } : keyRow(item);
    if (!rows.has(row.id)) rows.set(row.id, row);
  }
  for (const item of [...keys, ...changes]) {
    if (item.version && item.revision > rows.get(item.id)?.revision) rows.set(item.id, keyRow(item));
  }
  return [...rows.values()].sort((one, other) => (one.id < other.id ? -1 : 1));
}

/** `live` is the stream of this prefix. */
export function Folder({ place, live, mayWrite, showsValues, onShowValues, trigger, onWritten }) {
  const { prefix, search, start } = place;
  const query = { prefix: toHex(prefix), search: toHex(search), start: toHex(start), values: Number(showsValues) };
  // A search is too costly to repeat after every change, so only this page's own writes repeat it.
  const page = useFetched("folder", query, search ? { now: trigger.now } : trigger);
  const [isDeleting, setIsDeleting] = useState(false);
  const rows = page.rows && !page.denied && !live.error ? updatedRows(page, live, place) : page.rows;

  const pageLink = (from) => linkTo({ prefix, search, start: from });
  const earlier = start ? earlierPages.get(pageLink(start)) : { searched: 0 };
  const searched = (earlier?.searched ?? 0) + page.searched;
  const goForward = () => {
    earlierPages.set(pageLink(fromHex(page.next)), { start, searched });
    goTo({ ...place, start: fromHex(page.next) });
  };
  const searchNote = () => {
    const extent = page.left
      ? `${number(searched)} of ${plural(searched + page.left, "key")}`
      : `all ${plural(searched, "key")}`;
    return `Searched ${extent}${earlier ? "" : ` from ${shortName(start)} on`}.`;
  };

  // Following a link removes it from the page, and the keyboard focus with it.
  const top = useRef();
  const lastKey = useRef();
  useLayoutEffect(() => {
    if (place.key === undefined && document.activeElement === document.body) {
      const link =
        lastKey.current &&
        top.current.parentNode.querySelector(`a[href="${linkTo({ ...place, key: lastKey.current })}"]`);
      (link || top.current).focus({ preventScroll: !link });
    }
    lastKey.current = place.key;
  }, [prefix, place.key]);

  const content = () => {
    if (rows.length)
      return html`<${Rows} place=${place} rows=${rows} denied=${page.denied} showsValues=${showsValues} />`;
    if (page.denied) return null;
    if (search) return html`<${Empty} title=${page.next || start ? "No match in this part" : "No match"} />`;
    return html`<${Empty} title=${start ? "No more keys" : prefix ? "No key has this prefix" : "No keys yet"} />`;
  };
  const deniedText = `You may not list ${prefix ? "this prefix" : "all keys"}. ${page.rows?.length ? "Your roles allow these:" : "Enter a prefix that you may read."}`;
  const total =
    live.count !== undefined &&
    `${live.next || (live.polled && live.count > live.keys.length) ? "about " : ""}${plural(live.count, "key")}`;
  const aside = html`
    <div class="row">
      <span>${total}</span>
      <label
        ><input type="checkbox" checked=${showsValues} onChange=${() => onShowValues(!showsValues)} /> Show
        values</label
      >
    </div>
  `;
  const onDone = () => (goTo({ prefix: folderOf(prefix.slice(0, -1)) }), onWritten());
  return html`
    <${Card} title=${search ? "Search results" : "Keys"} kind="folder-list" aside=${aside}>
      <div class="row spread" tabindex="-1" ref=${top}>
        <${Breadcrumbs} prefix=${prefix} />
        ${mayWrite && prefix && !search && !page.denied && page.rows?.length > 0 && html`<button class="text risky small" onClick=${() => setIsDeleting(true)}>${prefix.endsWith("/") ? "Delete folder" : "Delete prefix"}</button>`}
      </div>
      <${Problem} text=${page.error} />
      ${page.denied && html`<p>${deniedText}</p>`}
      ${page.rows ? content() : !page.error && html`<p class="muted loading">${search ? "Searching…" : "Loading…"}</p>`}
      ${page.searched !== undefined && html`<p class="muted small" role="status">${searchNote()}</p>`}
      ${
        (start || page.next) &&
        html`<div class="row pager" role="group" aria-label="Pages">
          <${Button} repeatable enabled=${start} onClick=${() => goTo({ ...place, start: earlier?.start })}
            >${earlier ? "Previous" : "First page"}<//
          >
          <${Button} repeatable enabled=${page.next} onClick=${goForward}>${search ? "Search further" : "Next"}<//>
        </div>`
      }
      ${isDeleting && html`<${DeletePrefix} key=${prefix} prefix=${prefix} onDone=${onDone} onClose=${() => setIsDeleting(false)} />`}
    <//>
  `;
}
