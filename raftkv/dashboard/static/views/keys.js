// The key browser: the folder at a prefix, one of its keys, and the changes under that prefix as they happen.
import { useStream } from "../lib/api.js";
import { fromHex, toHex } from "../lib/bytes.js";
import { number, plural } from "../lib/format.js";
import { html, useEffect, useMemo, useRef, useState } from "../lib/ui.js";
import { AddressField } from "../parts/address_field.js";
import { KeyDetails, NewKey } from "../parts/keys/details.js";
import { Folder, shortName } from "../parts/keys/folder.js";
import { goTo, linkTo, readPlace } from "../parts/keys/place.js";
import { Card, Empty, Heading, Problem, Table } from "../parts/shell.js";

const CATCH_UP_MS = 5000;
const CHANGES_SHOWN = 50;

function Changes({ place, live, showsValues }) {
  // Showing or hiding values starts a new stream, which does not repeat the earlier changes.
  const shown = useRef([]);
  const earlier = useMemo(() => shown.current, [showsValues]);
  const changes = (shown.current = [...(live.changes ?? []), ...earlier].slice(0, CHANGES_SHOWN));
  const [error, sampled] = [live.error, live.sampled || earlier.length > 0];
  const hasValue = (change) => showsValues && change.value !== null;
  const row = (each) => html`
    <tr key="${each.revision} ${each.kind} ${each.id}">
      <td>${number(each.revision)}</td>
      <td><span class="pill ${each.kind}">${each.kind}</span></td>
      <td class="data"><a href=${linkTo({ ...place, key: fromHex(each.id) })}>${shortName(fromHex(each.id))}</a></td>
      <td class="muted ${hasValue(each) ? "data" : "size"}">
        ${each.kind === "put" && (hasValue(each) ? html`<div class="preview">${each.value}</div>` : plural(each.bytes, "byte"))}
      </td>
    </tr>
  `;
  const content = () => {
    if (changes.length)
      return html`<${Table} columns=${["Revision", "Change", "Key", "Value"]}>${changes.map(row)}<//>`;
    const command = !place.prefix && "raftkv put greeting hello";
    return !error && html`<${Empty} title="No change yet" command=${command}>Changes appear as they happen.<//>`;
  };
  return html`
    <${Card}
      title="Live watch"
      kind="changes"
      aside=${sampled && "Some changes may be missing. raftkv watch shows all."}
    >
      ${/permission denied/.test(error) ? html`<p class="muted">You may not watch this prefix.</p>` : html`<${Problem} text=${error} />`}
      ${content()}
    <//>
  `;
}

/** Returns a number that grows at most `ms` after each change of `value`, and no more often than that. */
function useTicks(value, ms) {
  const [ticks, setTicks] = useState(0);
  const timer = useRef();
  useEffect(() => {
    timer.current ??= setTimeout(() => {
      timer.current = null;
      setTicks((count) => count + 1);
    }, ms);
  }, [value]);
  return ticks;
}

function Browser({ argument, mayWrite }) {
  const place = readPlace(argument);
  const { prefix, search, key } = place;
  const [showsValues, setShowsValues] = useState(false);
  const [writes, setWrites] = useState(0);
  const path = `keys?hex=${toHex(prefix)}&values=${Number(showsValues)}`;
  const stream = useStream(path);
  const live = stream.path === path ? stream : {};
  // Reads are repeated soon after a change that concerns them, and later after any update, since the feed has gaps.
  const ticks = useTicks(stream, CATCH_UP_MS);
  const triggerOn = (matters) => ({
    now: writes,
    soon: `${ticks} ${live.path} ${live.changes?.find(matters)?.revision}`,
  });
  const keyId = key && toHex(key);
  const shared = { place, mayWrite, onWritten: () => setWrites((count) => count + 1) };
  const details = key
    ? html`<${KeyDetails} key="key ${key}" trigger=${triggerOn((change) => change.id === keyId)} ...${shared} />`
    : key === "" && mayWrite && html`<${NewKey} ...${shared} />`;
  const detail = mayWrite
    ? "Keys are grouped into folders at each slash."
    : "Read-only. To edit, run raftkv dashboard --allow-writes on this machine.";
  return html`
    <div class="stack key-browser ${details ? "has-details" : ""}">
      <${Heading} title="Keys" detail=${detail}>
        <${AddressField}
          label="Prefix"
          placeholder="Go to a prefix"
          bytes=${prefix}
          linkFor=${(bytes) => linkTo({ prefix: bytes })}
        />
        <${AddressField}
          label="Search"
          placeholder=${prefix ? "Search names here" : "Search all names"}
          bytes=${search}
          linkFor=${(bytes) => linkTo({ prefix, search: bytes })}
        />
        ${mayWrite && html`<button class="primary" onClick=${() => goTo({ ...place, key: "" })}>New key</button>`}
      <//>
      <div class="columns ragged">
        <${Folder}
          live=${live}
          trigger=${triggerOn((change) => change.version <= 1)}
          showsValues=${showsValues}
          onShowValues=${setShowsValues}
          ...${shared}
        />
        <div class="stack">
          ${details}<${Changes} key="changes ${prefix}" place=${place} live=${live} showsValues=${showsValues} />
        </div>
      </div>
    </div>
  `;
}

/** The cluster's frames arrive ten times a second, and do not concern this view. */
export const Keys = ({ argument = "", mayWrite }) =>
  useMemo(() => html`<${Browser} argument=${argument} mayWrite=${mayWrite} />`, [argument, mayWrite]);
