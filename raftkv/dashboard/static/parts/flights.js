// Messages in flight between the nodes. Each kind has a shape: filled for a request, hollow for its reply.
import { share } from "../lib/format.js";
import { VIEW_BOX, placesOf, pointOnLane } from "../lib/geometry.js";
import { html } from "../lib/ui.js";

const SHAPES = {
  heartbeat: "M0-4.5a4.5 4.5 0 1 0 .01 0z",
  entries: "M-5.5-5.5h11v11h-11z",
  vote: "M0-8 8 0 0 8-8 0z",
  refusal: "M-7-5H7L0 7z",
};

export const family = (kind) => kind.replace("-reply", "");
export const isReply = (kind) => kind.endsWith("-reply");
const Shape = ({ kind }) =>
  html`<path class="shape ${family(kind)} ${isReply(kind) ? "reply" : ""}" d=${SHAPES[family(kind)]} />`;
export const ShapeIcon = ({ kind }) => html`<svg class="icon" viewBox="-9 -9 18 18"><${Shape} kind=${kind} /></svg>`;

/** Draws the messages that are in flight at `time`. A lost message fades out halfway. */
export function Flights({ nodes, flights, time }) {
  const places = placesOf(nodes);
  const isShown = (each) =>
    each.sent < time && time < each.arrived && places.has(each.sender) && places.has(each.receiver);
  const draw = ({ sender, receiver, kind, sent, arrived, lost, text }) => {
    const progress = share(time, sent, arrived);
    const { x, y } = pointOnLane(places.get(sender), places.get(receiver), lost ? Math.min(progress, 0.5) : progress);
    return html`
      <g transform="translate(${x} ${y})" opacity=${lost ? 1 - share(progress, 0.5, 1) : 1}>
        <${Shape} kind=${kind} />
        ${text && html`<text y="-12">${lost && progress > 0.5 ? "lost" : text}</text>`}
      </g>
    `;
  };
  return html`<svg class="flights" viewBox=${VIEW_BOX} aria-hidden="true">${flights.filter(isShown).map(draw)}</svg>`;
}

export const RAFT_WORDS = {
  heartbeat: "heartbeat",
  entries: "entries",
  vote: "vote request",
  "vote-reply": "hollow: the reply",
};

/** `words` names each kind of message. */
export function Legend({ words = RAFT_WORDS }) {
  const entry = ([kind, word]) => html`<li><${ShapeIcon} kind=${kind} />${word}</li>`;
  return html`<ul class="legend">
    ${Object.entries(words).map(entry)}
  </ul>`;
}
