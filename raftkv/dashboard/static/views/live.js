// The page of a live cluster: follows it, and shows the view that the address names.
import { useStream } from "../lib/api.js";
import { html, useHash } from "../lib/ui.js";
import { Empty, NotFound, Problem, Shell } from "../parts/shell.js";
import { Cluster } from "./cluster.js";
import { Failovers } from "./failovers.js";
import { Jobs } from "./jobs.js";
import { Keys } from "./keys.js";
import { Leases, Locks } from "./leases.js";
import { Members } from "./members.js";
import { Queues } from "./queues.js";

const VIEWS = [
  ["cluster", "Cluster", Cluster],
  ["failovers", "Failovers", Failovers],
  ["keys", "Keys", Keys],
  ["jobs", "Jobs", Jobs],
  ["queues", "Queues", Queues],
  ["locks", "Locks", Locks],
  ["leases", "Leases", Leases],
  ["members", "Members", Members],
];

/** These views show elections and their absence themselves. All others show data that only a leader keeps current. */
const VIEWS_OF_ELECTIONS = [Cluster, Failovers];

function Staleness({ cluster: { error, leader, isLeaderHidden } }) {
  if (leader && !error) return null;
  const cause = error ? "The page is offline" : isLeaderHidden ? "The leader is unknown" : "No leader is reachable";
  return html`<p class="problem">${cause}, so this list may be out of date.</p>`;
}

export function Live({ hello }) {
  const cluster = useStream("cluster");
  const [, requestedView, argument] = useHash().match(/^([^/]*)(?:\/(.*))?/);
  const rights = { mayChange: hello.mayChange && !cluster.error, mayWrite: hello.mayWrite };
  const [name, , View] = VIEWS.find(([each]) => each === (requestedView || "cluster")) ?? [];
  const content = () => {
    if (!View) return html`<${NotFound} title="There is no such view" link="#cluster" linkText="Show the cluster" />`;
    if (!cluster.nodes?.length)
      return html`<${Empty} title="Looking for the cluster">${hello.endpoints.join(", ")}<//>`;
    return html`
      ${!VIEWS_OF_ELECTIONS.includes(View) && html`<${Staleness} cluster=${cluster} />`}
      <${View} cluster=${cluster} ...${rights} argument=${argument} />
    `;
  };
  return html`
    <${Shell} tabs=${VIEWS} current=${name} badge=${cluster.error ? "offline" : "live"}>
      <${Problem} text=${cluster.error || cluster.problem} />
      ${content()}
    <//>
  `;
}
