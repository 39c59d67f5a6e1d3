// The buttons that inject and heal faults. They call `act` with one or more pairs of an action and its target.
// `actions` lists the actions that the live cluster or the simulator supports.
import { html } from "../lib/ui.js";
import { Button } from "./shell.js";

// Action, label, the states of a node's process in which it is available, and optionally whether it is repeatable.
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

/** `leader` is a name, null while there is none, or undefined for an algorithm without leaders. */
export function QuickFaults({ nodes, faults, leader, act }) {
  const names = nodes.map((node) => node.name);
  const fromLeader = [...names.slice(names.indexOf(leader)), ...names]; // the leader, then its neighbours in the ring
  const minority = fromLeader.slice(0, Math.max(1, Math.floor((names.length - 1) / 2)));
  const repairAll = (process, action) => {
    const target = names.filter((_, index) => nodes[index].process === process).join(",");
    return target ? [[action, target]] : [];
  };
  const repairs = [
    ...(faults.length ? [["heal", ""]] : []),
    ...repairAll("paused", "resume"),
    ...repairAll("down", "restart"),
  ];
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

/** The buttons for the selected node. `more` has additional rows in the format of NODE_ACTIONS. */
export function NodeFaults({ nodes, selected, actions, act, more = [] }) {
  const node = nodes.find((each) => each.name === selected);
  if (!node) return html`<p class="panel muted">Pick a node to kill it, cut it off or slow it down.</p>`;
  const availableActions = [...NODE_ACTIONS, ...more].filter(
    ([action, , states]) => actions.includes(action) && states.includes(node.process),
  );
  const button = ([action, label, , repeatable]) =>
    html`<button data-repeatable=${repeatable} onClick=${() => act([action, node.name])}>${label}</button>`;
  const peers = node.process === "up" && actions.includes("cut") ? nodes.filter((each) => each !== node) : [];
  return html`
    <div class="panel row" role="group" aria-label="Faults of ${node.name}">
      <strong>${node.name}</strong>
      ${availableActions.map(button)}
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
