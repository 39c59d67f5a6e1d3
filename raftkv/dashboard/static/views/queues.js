// Work queues: their counts and troubles, the items of one queue, or one item.
import { keyText, toHex } from "../lib/bytes.js";
import { clock, number } from "../lib/format.js";
import { html, useEffect, useMemo, useState } from "../lib/ui.js";
import { AddressField } from "../parts/address_field.js";
import { usePagedStream } from "../parts/pager.js";
import { KindPill, STATES, Troubles } from "../parts/queues/facts.js";
import { Item } from "../parts/queues/item.js";
import { Items } from "../parts/queues/items.js";
import { linkTo, placeOf, readPlace } from "../parts/queues/place.js";
import { SteadyTable } from "../parts/queues/steady_table.js";
import { ReadablePrefixes } from "../parts/readable_prefixes.js";
import { Card, Choice, Empty, Heading, Problem } from "../parts/shell.js";

const linkFor = (prefix) => linkTo({ prefix });

function QueueRow({ prefix, queue }) {
  const { counts } = queue;
  const place = { ...placeOf(queue), prefix };
  const count = ([state, title]) => html`
    <td class="number count ${state}" data-title=${title}>
      ${counts[state] ? html`<a href=${linkTo({ ...place, state })}>${number(counts[state])}</a>` : html`<span class="muted">0</span>`}
    </td>
  `;
  return html`
    <tr class=${queue.hasLeft ? "has-left" : ""}>
      <td class="name">
        <a class="data" href=${linkTo({ ...place, state: counts?.dead ? "dead" : "" })}>${keyText(place.queue)}</a>
        <${KindPill} kind=${queue.kind} />
      </td>
      ${counts ? STATES.map(count) : html`<td class="muted denied" colspan="4">You may not read this queue.</td>`}
      <td class="troubles">
        <div class="row pills"><${Troubles} queue=${queue} /></div>
      </td>
    </tr>
  `;
}

function Nothing({ page: { readable, count, troubled, pager }, prefix }) {
  if (readable) return html`<${ReadablePrefixes} ids=${readable} linkFor=${linkFor} />`;
  if (count)
    return html`<${Empty} title=${troubled || pager ? "No queues on this page" : "No queue needs attention"} />`;
  return html`
    <${Empty} title=${prefix ? "No queue's name begins with this prefix" : "No queues yet"}>
      A Queue or a PriorityQueue appears while it has items, dead letters or idle workers.
    <//>
  `;
}

function Overview({ prefix, detail }) {
  const [attention, setAttention] = useState(0);
  const page = usePagedStream("queues", { prefix: toHex(prefix), attention });
  const { queues, count, troubled, error, pager, at } = page;
  const options = [
    [0, `All ${number(count)}`],
    [1, `${number(troubled)} in need of attention`],
  ];
  const columns = ["Queue", ...STATES.map(([, title]) => title), "Needs attention"];
  const draw = (queue) => html`<${QueueRow} key=${queue.id} ...${{ prefix, queue }} />`;
  return html`
    <${Heading} title="Queues" detail=${detail}>
      ${count > 0 && html`<${Choice} label="Show" options=${options} value=${attention} onChange=${setAttention} />`}
      <${AddressField} label="Prefix" placeholder="Names that begin with" bytes=${prefix} linkFor=${linkFor} />
    <//>
    <${Problem} text=${error} />
    ${!queues && !error && html`<${Empty} title="Looking for queues">Among many keys, a prefix makes this quicker.<//>`}
    ${
      queues &&
      html`<${Card} title="Queues" kind="queue-list">
        <${SteadyTable} rows=${queues} listId=${page.path} ...${{ columns, draw }}
          ><${Nothing} ...${{ page, prefix }}
        /><//>
        ${pager}
        <p class="muted small">Counted at ${clock(at)}.</p>
      <//>`
    }
  `;
}

function Browser({ argument, mayWrite }) {
  const place = readPlace(argument);
  const [showsValues, onShowValues] = useState(false);
  const [outcome, onOutcome] = useState("");
  useEffect(() => onOutcome(""), [place.queue, place.kind]);
  const callbacks = { onShowValues, onOutcome };
  const detail = mayWrite
    ? "Each item goes to one worker. Times are in your time zone."
    : "Times are in your time zone. To retry or remove items, run raftkv dashboard --allow-writes on this machine.";
  // The key keeps one queue's or item's data and dialogs from appearing under the name of another.
  const key = linkTo({ ...place, state: "" });
  return html`
    <div class="stack queues">
      ${
        place.queue
          ? html`<${Heading} title="Queues" detail=${detail} />
              <p role="status" class="outcome-note">${!place.item && outcome}</p>
              <${place.item ? Item : Items} key=${key} ...${{ place, mayWrite, showsValues, ...callbacks }} />`
          : html`<${Overview} prefix=${place.prefix} detail=${detail} />`
      }
    </div>
  `;
}

/** The view is not drawn again for each of the cluster's frames. */
export const Queues = ({ argument = "", mayWrite }) =>
  useMemo(() => html`<${Browser} argument=${argument} mayWrite=${mayWrite} />`, [argument, mayWrite]);
