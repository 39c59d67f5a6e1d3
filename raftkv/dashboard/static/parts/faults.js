// The buttons that break and mend things. They call `act` with one or more pairs of an action and its target, for a
// live cluster as for the simulator. `actions` are those that exist there.
import { html } from "../lib/ui.js";

// Action, label, and the states of a node's process in which it is offered.
const NODE_ACTIONS = [
  ["kill", "Kill", ["up", "paused", "silent"]],
  ["restart", "Restart", ["down"]],
  ["pause", "Pause", ["up"]],
  ["resume", "Resume", ["paused"]],
  ["partition", "Cut off", ["up"]],
  ["delay", "Delay messages", ["up"]],
  ["drop", "Drop messages", ["up"]],
  ["slow-disk", "Slow disk", ["up"]],
  ["full-disk", "Full disk", ["up"]],
  ["clock", "Fast clock", ["up"]],
];

/** It keeps the keyboard's focus while it is not `enabled`, which a disabled button would lose. */
const Button = ({ enabled, onClick, kind, children }) =>
  html`<button class=${kind} aria-disabled=${!enabled} onClick=${() => enabled && onClick()}>${children}</button>`;

/** `leader` is a name, null while there is none, or undefined for an algorithm without leaders. */
export function QuickFaults({ nodes, faults, leader, act }) {
  const names = nodes.map((node) => node.name);
  const fromLeader = [...names.slice(names.indexOf(leader)), ...names]; // its neighbours in the ring
  const minority = fromLeader.slice(0, Math.max(1, Math.floor((names.length - 1) / 2)));
  const all = (process, action) => {
    const target = names.filter((_, index) => nodes[index].process === process).join(",");
    return target ? [[action, target]] : [];
  };
  const repairs = [...(faults.length ? [["heal", ""]] : []), ...all("paused", "resume"), ...all("down", "restart")];
  const isSplit = faults.some((fault) => fault.kind === "partition");
  return html`
    ${
      leader !== undefined &&
      html` <${Button} kind="danger" enabled=${leader} onClick=${() => act(["kill", leader])}>Kill the leader<//>
        <${Button} enabled=${leader} onClick=${() => act(["pause", leader])}>Pause the leader<//>`
    }
    <${Button} enabled=${nodes.length > 1 && !isSplit} onClick=${() => act(["partition", minority.join(",")])}
      >Split the network<//
    >
    <${Button} kind=${repairs.length ? "primary" : ""} enabled=${repairs.length} onClick=${() => act(...repairs)}
      >Heal everything<//
    >
  `;
}

/** What can be done to the selected node. `more` are further rows as in NODE_ACTIONS. */
export function NodeFaults({ nodes, selected, actions, act, more = [] }) {
  const node = nodes.find((each) => each.name === selected);
  if (!node) return html`<p class="panel muted">Pick a node to kill it, cut it off or slow it down.</p>`;
  const offered = [...NODE_ACTIONS, ...more].filter(
    ([action, , when]) => actions.includes(action) && when.includes(node.process),
  );
  const peers = node.process === "up" && actions.includes("cut") ? nodes.filter((each) => each !== node) : [];
  return html`
    <div class="panel row" role="group" aria-label="Faults of ${node.name}">
      <strong>${node.name}</strong>
      ${offered.map(([action, label]) => html`<button onClick=${() => act([action, node.name])}>${label}</button>`)}
      ${
        peers.length > 0 &&
        html` <span class="row">
          <span class="muted">Cut one way, to</span>
          ${peers.map(({ name }) => html`<button aria-label="Cut one way, to ${name}" onClick=${() => act(["cut", `${node.name}:${name}`])}>${name}</button>`)}
        </span>`
      }
    </div>
  `;
}

export function FaultList({ faults, act }) {
  const item = (fault) => html`
    <li key=${fault.id}>
      <span>${fault.text}</span>
      ${act && html`<button onClick=${() => act(["heal", String(fault.id)])}>Heal</button>`}
    </li>
  `;
  return (
    faults.length > 0 &&
    html`<ul class="faults" aria-label="Faults in force">
      ${faults.map(item)}
    </ul>`
  );
}
