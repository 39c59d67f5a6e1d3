// The nodes in a ring, and the links between them. Colour is never the only sign of a state.
import { share, standing, termClass } from "../lib/format.js";
import { NODE_RADIUS, VIEW_BOX, placesOf, pointOnLane } from "../lib/geometry.js";
import { html } from "../lib/ui.js";

const NAME_LENGTH_MAX = 12;
const CUTTING = ["partition", "cut"];
const TERM_WORDS = { proposer: "proposal", acceptor: "promised" }; // shown instead of "term" for Paxos
const EMBLEMS = {
  leader: "M-11 6-13-6l7 5 6-8 6 8 7-5-2 12z",
  down: "M-7-4l3-3 4 4 4-4 3 3-4 4 4 4-3 3-4-4-4 4-3-3 4-4z",
  paused: "M-6-6h4V7h-4zM2-6h4V7H2z",
};

function Node({ node, place, faults, time, selected, onSelect }) {
  const state = standing(node);
  const own = faults.filter((fault) => !fault.links.length && fault.nodes.includes(node.name));
  const caption = [node.caption, ...own.map((fault) => fault.kind.replace("-", " "))].filter(Boolean).join(", ");
  const name = node.name.length > NAME_LENGTH_MAX ? `…${node.name.slice(1 - NAME_LENGTH_MAX)}` : node.name;
  const term = node.term == null ? "" : `${TERM_WORDS[node.role] ?? "term"} ${node.term}`;
  const badge = 14 + 7.5 * term.length;
  const select = () => onSelect(selected ? null : node.name);
  const onKeyDown = (event) => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    select();
  };
  const control = onSelect
    ? { role: "button", tabindex: 0, "aria-pressed": selected, onClick: select, onKeyDown }
    : { role: "img" };
  return html`
    <g
      class="node ${state} ${selected ? "selected" : ""}"
      transform="translate(${place.x} ${place.y}) scale(${place.scale})"
      aria-label=${[node.name, state, term, caption].filter(Boolean).join(", ")}
      ...${control}
    >
      <circle class="halo" r=${NODE_RADIUS + 10} />
      <circle class="body" r=${NODE_RADIUS} />
      ${node.timer && html`<circle class="timer" r=${NODE_RADIUS + 5} pathLength="1" stroke-dasharray="${1 - share(time, ...node.timer)} 1" />`}
      ${EMBLEMS[state] && html`<path class="emblem" d=${EMBLEMS[state]} transform="translate(0 -28)" />`}
      <text class="name" y="3" font-size=${Math.min(24, 140 / name.length)}>${`${name} `}</text>
      <text class="role" y="21">${`${state.replace("pre-candidate", "pre-vote")} `}</text>
      ${
        term &&
        html` <g class="badge ${termClass(node.term)}" transform="translate(0 ${NODE_RADIUS - 2})">
          <rect x=${-badge / 2} y="-11" width=${badge} height="22" rx="11" />
          <text y="4.5">${term}</text>
        </g>`
      }
      <text class="caption" y=${place.y < 300 ? -NODE_RADIUS - 13 : NODE_RADIUS + 25}>${caption}</text>
    </g>
  `;
}

function Link({ from, to, state, label, lane }) {
  const [start, middle, end] = [0, 0.5, 1].map((progress) => pointOnLane(from, to, progress, lane));
  const at = ({ x, y, angle }) => `translate(${x} ${y}) rotate(${angle})`;
  return html`
    <g class="link ${state}">
      <title>${label}</title>
      <line x1=${start.x} y1=${start.y} x2=${end.x} y2=${end.y} />
      ${lane !== 0 && state !== "idle" && html`<path d="M-6-3.5 0 0l-6 3.5" transform=${at(end)} />`}
      ${state === "broken" && html`<path class="cross" d="M-5-5 5 5M5-5-5 5" transform=${at(middle)} />`}
    </g>
  `;
}

const LINK_WORDS = {
  heard: "hears",
  idle: "has no recent message from",
  broken: "does not hear",
  disturbed: "has a bad link from",
};

function Links({ nodes, places, links, faults }) {
  const stateOf = (sender, receiver) => {
    const matches = (link) => link[0] === sender.name && link[1] === receiver.name;
    const kinds = faults.filter((fault) => fault.links.some(matches)).map((fault) => fault.kind);
    if (sender.process === "down" || receiver.process === "down") return "unknown";
    if (kinds.length) return kinds.some((kind) => CUTTING.includes(kind)) ? "broken" : "disturbed";
    return links?.find(matches)?.[2] ?? "idle";
  };
  return nodes.flatMap((sender, row) =>
    nodes.map((receiver, column) => {
      if (row === column) return null;
      const state = stateOf(sender, receiver);
      const isShared = state !== "heard" && state === stateOf(receiver, sender); // one line stands for both directions
      if (isShared && row > column) return null;
      const isKnown = links || state !== "idle"; // a recording does not say which links are in use
      const label = isKnown && LINK_WORDS[state] && `${receiver.name} ${LINK_WORDS[state]} ${sender.name}`;
      const [from, to] = [places.get(sender.name), places.get(receiver.name)];
      return html`<${Link} ...${{ from, to, state, label }} lane=${isShared ? 0 : undefined} />`;
    }),
  );
}

/** `children` lie over the ring, in a layer of their own, so that moving messages do not repaint the nodes. */
export function Ring({ nodes, links, faults, time, selected, onSelect, children }) {
  const places = placesOf(nodes);
  return html`
    <div class="ring">
      <svg viewBox=${VIEW_BOX} role="group" aria-label="Nodes and links">
        <g><${Links} ...${{ nodes, places, links, faults }} /></g>
        ${nodes.map((node) => html`<${Node} key=${node.name} place=${places.get(node.name)} selected=${node.name === selected} ...${{ node, faults, time, onSelect }} />`)}
      </svg>
      ${children}
    </div>
  `;
}
