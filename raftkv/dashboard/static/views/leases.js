// The Leases view, and the Locks view, which shows locks and elections with the leases of their contenders.
import { duration, number, percent, plural } from "../lib/format.js";
import { html } from "../lib/ui.js";
import { usePagedStream } from "../parts/pager.js";
import { Card, Empty, Heading, Problem, Table } from "../parts/shell.js";

const KEYS_COUNTED = 100; // a node stops counting the keys of a lease here

function TimeLeft({ lease, now }) {
  if (lease.ends == null) return html`<span class="muted small">known only to a leader</span>`;
  const remaining = Math.min(lease.ttl, Math.max(0, lease.ends - now));
  const text = (seconds) => (seconds < 10 ? `${seconds.toFixed(1)} s` : duration(seconds));
  return html`
    <div class="time-left ${remaining < lease.ttl / 4 ? "low" : ""}">
      <div><i style=${{ width: percent(remaining, 0, lease.ttl) }}></i></div>
      <span class="muted small">${text(remaining)} of ${text(lease.ttl)}</span>
    </div>
  `;
}

/** etcd and older versions of raftkv are polled, which covers only some of their leases. */
const PollingLimit = ({ count, shown }) =>
  count > shown && html`<p class="muted">This page looks at ${number(shown)} of ${plural(count, "lease")}.</p>`;

export function Leases({ cluster }) {
  const { leases = [], count, error, polled, pager } = usePagedStream("leases");
  const row = (lease) => html`
    <tr key=${lease.id}>
      <td class="data">${lease.id}</td>
      <td><${TimeLeft} lease=${lease} now=${cluster.at} /></td>
      <td>
        ${lease.keys.map((key) => html`<div class="data">${key}</div>`)}
        ${lease.keyCount > lease.keys.length && `and ${lease.keyCount === KEYS_COUNTED ? "at least " : ""}${number(lease.keyCount - lease.keys.length)} more`}
      </td>
    </tr>
  `;
  return html`
    <${Heading} title="Leases" detail="A lease runs out unless its client renews it. Its keys are deleted then." />
    <${Problem} text=${error} />
    <${Card} title="Leases" aside=${plural(count, "lease")}>
      ${
        count === 0
          ? html`<${Empty} title="No leases" command="raftkv lease grant 30">Make one, and watch it run out.<//>`
          : html`<${Table} columns=${["Lease", "Time left", "Keys"]}>${leases.map(row)}<//>`
      }
    <//>
    ${pager} ${polled && html`<${PollingLimit} count=${count} shown=${leases.length} />`}
  `;
}

export function Locks({ cluster }) {
  const { locks, leases = [], count, error, polled, pager } = usePagedStream("locks");
  const contender = ({ owner, lease: id, fence }, place) => {
    const lease = leases.find((each) => each.id === id);
    return html`
      <li key=${id} class=${place ? "waiter" : "holder"}>
        <span class="pill">${place ? `waits, place ${place}` : "holds"}</span>
        <strong class="data">${owner || `lease ${id}`}</strong>
        <span>fence ${fence}</span>
        ${lease && html`<${TimeLeft} lease=${lease} now=${cluster.at} />`}
      </li>
    `;
  };
  return html`
    <${Heading}
      title="Locks and elections"
      detail="The first in a queue holds the lock, or leads. Each holder has a higher fence than the one before."
    />
    <${Problem} text=${error} />
    ${locks?.length === 0 && !pager && html`<${Empty} title="No lock is held" command="raftkv lock deploy -- sleep 20">Run this in two terminals.<//>`}
    ${locks?.map(
      ({ name, queue, more }) =>
        html` <${Card} key=${name} title=${name} aside="${number(queue.length - 1 + more)} waiting">
          <ol class="queue">
            ${queue.map(contender)}
          </ol>
        <//>`,
    )}
    ${pager} ${polled && html`<${PollingLimit} count=${count} shown=${leases.length} />`}
  `;
}
