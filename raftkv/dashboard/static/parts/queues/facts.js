// The words and small pieces with which the Queues view describes a queue or an item.
import { keyText } from "../../lib/bytes.js";
import { duration, number, plural } from "../../lib/format.js";
import { html } from "../../lib/ui.js";
import { linkTo } from "./place.js";

export const STATES = [
  ["waiting", "Waiting"],
  ["claimed", "Claimed"],
  ["delayed", "Delayed"],
  ["dead", "Dead"],
];

/** The reasons why a queue needs attention. `queue_health.py` finds them. */
export function Troubles({ queue: { troubles, counts } }) {
  const words = {
    dead: plural(counts?.dead, "dead letter"),
    failing: "failing items",
    stuck: "claimed for over a minute",
    unserved: "nobody takes items",
  };
  return troubles.map((trouble) => html`<span class="pill down">${words[trouble]}</span>`);
}

export const KindPill = ({ kind }) => kind === "priority-queue" && html`<span class="pill">by priority</span>`;

export const StatePill = ({ item }) => html`<span class="pill ${item.state}">${item.state}</span>`;

/** Says who has claimed the item and for how long, or how much of its delay is left. */
export function stateDetail({ state, owner, delay, claimedFor }) {
  const age = claimedFor >= 1 && `for at least ${duration(claimedFor)} `;
  if (owner) return html`${age}${state === "dead" && "claimed "}by <span class="data">${owner}</span>`;
  if (state === "claimed") return html`${age}by an unnamed worker`;
  return state === "delayed" && delay != null && `for ${duration(delay)} more`;
}

export const deliveriesOf = ({ deliveries }) => (deliveries == null ? "unknown" : number(deliveries));

export function Breadcrumbs({ place: { prefix, queue, kind, state, item } }) {
  return html`
    <ol class="breadcrumbs" aria-label="Path">
      <li><a href=${linkTo({ prefix })}>All queues</a></li>
      <li><a class="data" href=${linkTo({ prefix, queue, kind, state })}>${keyText(queue)}</a></li>
      ${item && html`<li class="data">${keyText(item)}</li>`}
    </ol>
  `;
}
