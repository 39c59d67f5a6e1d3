// The Leases view, and the Locks view, which shows locks and elections with the leases of their contenders.
import { duration, number, percent, plural } from "../lib/format.js";
import { html } from "../lib/ui.js";
import { usePagedStream } from "../parts/pager.js";
import { Revoke } from "../parts/revoke.js";
import { Card, Empty, Heading, Problem, Table } from "../parts/shell.js";

const KEYS_COUNTED = 100; // a node stops counting the keys of a lease here

function TimeLeft({ lease, cluster: { at: now, leader, isLeaderHidden } }) {
  if (lease.ends == null || !(leader || isLeaderHidden))
    return html`<span class="muted small">known only to a leader</span>`;
  const remaining = Math.min(lease.ttl, Math.max(0, lease.ends - now));
  const text = (seconds) => (seconds < 10 ? `${seconds.toFixed(1)} s` : duration(seconds));
  return html`
    <div class="time-left">
      <div class="meter ${remaining < lease.ttl / 4 ? "low" : ""}">
        <i style=${{ width: percent(remaining, 0, lease.ttl) }}></i>
      </div>
      <span class="muted small">${text(remaining)} of ${text(lease.ttl)}</span>
    </div>
  `;
}

/** etcd is polled, which covers only some of its leases. */
const PollingLimit = ({ count, shown }) =>
  count > shown && html`<p class="muted">This page covers ${number(shown)} of ${plural(count, "lease")}.</p>`;

// For each kind in `lease_holdings.py`: its title, and the words for a contender that holds and for one that waits.
const HOLDINGS = {
  lock: ["Lock or election", "holds", "waits"],
  job: ["Job", "leads", "stands by"],
  semaphore: ["Permit of semaphore", "holds", "waits"],
  share: ["Place in bulkhead", "within its share", "beyond its share"],
  read: ["Read lock", "holds", "waits"],
  write: ["Write lock", "holds", "waits"],
  party: ["Party of double barrier", "inside", "waits"],
  barrier: ["Closed barrier"],
  registration: ["Registration in"],
  consumer: ["Consumer in line for queue"],
  claim: ["Claimed or delayed item of queue"],
  work: ["Work in progress of"],
  results: ["Stored results of"],
  ids: ["Worker number of ID generator"],
  cache: ["Change to cache"],
  breaker: ["Open circuit breaker"],
  "rate-limit": ["Bucket of rate limit"],
  keys: ["Plain keys"],
};

function Holding({ kind, name, holds }) {
  const [title, holding, waiting] = HOLDINGS[kind];
  return html`
    <div class="holding ${holds ? "holder" : ""}">
      ${title}
      <strong class="data">${name}</strong>
      ${holds != null && html`<span class="pill">${holds ? holding : waiting}</span>`}
    </div>
  `;
}

export function Leases({ cluster, mayWrite }) {
  const { leases = [], count, error, polled, pager } = usePagedStream("leases");
  const owners = ({ holdings }) => [...new Set(holdings.map(({ owner }) => owner).filter(Boolean))];
  const row = (lease) => html`
    <tr key=${lease.id}>
      <td class="data">${lease.id}</td>
      <td>
        ${lease.holdings.map((holding) => html`<${Holding} ...${holding} />`)}
        ${lease.hasUnreadableKeys && html`<span class="muted">Has keys that you may not read</span>`}
        ${!lease.hasUnreadableKeys && !lease.keyCount && html`<span class="muted">No keys</span>`}
      </td>
      <td class="owners">${owners(lease).map((owner) => html`<div class="data">${owner}</div>`)}</td>
      <td><${TimeLeft} ...${{ lease, cluster }} /></td>
      <td class="muted">
        ${lease.keys.map((key) => html`<div class="data">${key}</div>`)}
        ${lease.keyCount > lease.keys.length && `and ${lease.keyCount === KEYS_COUNTED ? "at least " : ""}${number(lease.keyCount - lease.keys.length)} more`}
      </td>
      ${mayWrite && html`<td class="number"><${Revoke} lease=${lease.id} isShared=${lease.isShared} effect="Its keys are deleted, and its locks are released." /></td>`}
    </tr>
  `;
  return html`
    <${Heading} title="Leases" detail="A lease that its client does not renew expires, and its keys are deleted." />
    <${Problem} text=${error} />
    <${Card} title="Leases" kind="leases" aside=${plural(count, "lease")}>
      ${
        count === 0
          ? html`<${Empty} title="No leases" command="raftkv lease grant 30">Create a lease, and watch it expire.<//>`
          : html`<${Table} columns=${["Lease", "Purpose", "Owner", "Time left", "Keys", ...(mayWrite ? [""] : [])]}
              >${leases.map(row)}<//
            >`
      }
    <//>
    ${pager} ${polled && html`<${PollingLimit} count=${count} shown=${leases.length} />`}
  `;
}

// For each kind in `lock_holders.py`: its title, and the words for one holder and for a count of holders.
const KINDS = {
  lock: () => ["lock or election", "holds", "holding"],
  semaphore: (limit) => [`semaphore with ${plural(limit, "permit")}`, "holds", "holding"],
  share: (limit) => [`share of ${number(limit)} in a bulkhead`, "within its share", "within the share"],
  "read-write": () => ["read-write lock", "holds", "holding"],
  barrier: (limit) => [`double barrier for ${number(limit)}`, "inside", "inside"],
  queue: () => ["consumers in line for a queue's items"],
  schedule: () => ["scheduled task", "leads", "leading"],
  shard: () => ["shard of a task", "owns", "owning"],
  unknown: () => ["holders unknown"],
};

function Lock({ lock: { name, kind, limit, holding, queue, more }, leases, cluster, mayWrite }) {
  const [title, holds, holdingWord] = KINDS[kind](limit);
  const count = queue.length + more;
  const counts =
    holding == null
      ? [`${number(count)} in the queue`]
      : [holdingWord && `${number(holding)} ${holdingWord}`, `${number(count - holding)} waiting`];
  const contender = ({ owner, lease: id, fence, mode }, place) => {
    const lease = leases.find((each) => each.id === id);
    const isHolder = place < holding;
    const waits = `waits${mode ? ` to ${mode}` : ""}, place ${place - holding + 1}`;
    const state = holding == null ? `place ${place + 1}` : isHolder ? `${holds}${mode ? ` to ${mode}` : ""}` : waits;
    const effect = `${owner || "Its client"} is removed from ${name}, and all keys of the lease are deleted. The process is not stopped.`;
    return html`
      <li key="${id} ${fence}" class=${isHolder ? "holder" : "waiter"}>
        <span class="pill">${state}</span>
        <strong class="data">${owner || `lease ${id}`}</strong>
        <span>fence ${fence}</span>
        ${lease && html`<${TimeLeft} ...${{ lease, cluster }} />`}
        ${mayWrite && html`<${Revoke} lease=${id} effect=${effect} />`}
      </li>
    `;
  };
  return html`
    <${Card} title=${name} aside=${[title, ...counts].filter(Boolean).join(" · ")}>
      <ol class="queue">
        ${queue.map(contender)}
      </ol>
      ${more > 0 && html`<p class="muted small">and ${number(more)} more</p>`}
    <//>
  `;
}

const NoLocks = () => html`
  <${Empty} title="No lock is held" command="raftkv lock deploy -- sleep 20">
    Only locks whose keys you may read are listed. To see a holder and a waiter, run this in two terminals.
  <//>
`;

export function Locks({ cluster, mayWrite }) {
  const { locks, leases = [], count, mayOmitLocks, error, polled, pager } = usePagedStream("locks");
  const isComplete = !pager && !(polled && count > leases.length);
  return html`
    <${Heading}
      title="Locks and elections"
      detail="Holders and waiters, in order of arrival. A lock's default owner is HOST:PID."
    />
    <${Problem} text=${error} />
    ${mayOmitLocks && html`<p class="muted">You may not read all keys, so there may be locks that are not listed.</p>`}
    ${locks?.length === 0 && isComplete && (mayOmitLocks ? html`<${Empty} title="No lock that you may read is held" />` : html`<${NoLocks} />`)}
    ${locks?.map((lock) => html`<${Lock} key=${lock.id} ...${{ lock, leases, cluster, mayWrite }} />`)} ${pager}
    ${polled && html`<${PollingLimit} count=${count} shown=${leases.length} />`}
  `;
}
