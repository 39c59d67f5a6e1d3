// The page of a live cluster: follows it, and shows the view that the address names.
import { useStream } from "../lib/api.js";
import { html, useHash } from "../lib/ui.js";
import { Empty, Problem, Shell } from "../parts/shell.js";
import { Cluster } from "./cluster.js";
import { Failovers } from "./failovers.js";
import { Jobs } from "./jobs.js";
import { Keys } from "./keys.js";
import { Leases, Locks } from "./leases.js";
import { Members } from "./members.js";

const VIEWS = [
  ["cluster", "Cluster", Cluster],
  ["failovers", "Failovers", Failovers],
  ["keys", "Keys", Keys],
  ["jobs", "Jobs", Jobs],
  ["locks", "Locks", Locks],
  ["leases", "Leases", Leases],
  ["members", "Members", Members],
];

export function Live({ hello }) {
  const cluster = useStream("cluster");
  const [, requestedView, argument] = useHash().match(/^([^/]*)(?:\/(.*))?/);
  const rights = { mayChange: hello.mayChange && !cluster.error, mayWrite: hello.mayWrite };
  const [name, , View] = VIEWS.find(([each]) => each === requestedView) ?? VIEWS[0];
  return html`
    <${Shell} tabs=${VIEWS} current=${name} badge=${cluster.error ? "offline" : "live"}>
      <${Problem} text=${cluster.error || cluster.problem} />
      ${
        cluster.nodes?.length
          ? html`<${View} cluster=${cluster} ...${rights} argument=${argument} />`
          : html`<${Empty} title="Looking for the cluster">${hello.endpoints.join(", ")}<//>`
      }
    <//>
  `;
}
