// A job's recent runs as a strip, and the details of the selected one, by default the latest.
import { dayAndClock, duration, milliseconds, number } from "../lib/format.js";
import { html, useState } from "../lib/ui.js";
import { Facts } from "./shell.js";

const MARKS = { succeeded: "", failed: "×", interrupted: "!", missed: "–", unknown: "?", running: "…" };
const STEPS = { ArrowLeft: -1, ArrowRight: 1 };

const idOf = (run) => `${run.scheduled} ${run.started} ${run.started ? "" : run.error}`;
const outcomeOf = (run) => (run.count > 1 ? `${run.outcome} ${number(run.count)} times in a row` : run.outcome);
const timeOf = (time) => time != null && dayAndClock(time);
const length = (seconds) =>
  seconds < 1 ? milliseconds(seconds * 1000) : seconds < 10 ? `${seconds.toFixed(1)} s` : duration(seconds);

function Details({ run, now }) {
  const isRunning = run.outcome === "running" && run.started != null;
  const facts = {
    Outcome: html`<strong class="outcome-of-run ${run.outcome}">${outcomeOf(run)}</strong>
      ${run.seconds != null && ` after ${length(run.seconds)}`}${isRunning && ` for ${duration(now - run.started)}`}`,
    ...(run.scheduled != null && { [run.manual ? "Requested" : "Scheduled"]: timeOf(run.scheduled) }),
    Started: timeOf(run.started),
    Process: run.runner && html`<span class="data">${run.runner}</span>`,
  };
  return html`<div class="run-details"><${Facts} facts=${facts} />${run.error && html`<pre>${run.error}</pre>`}</div>`;
}

/** `runs` begins with the oldest. The strip is one stop for Tab, and the arrow keys move within it. */
export function Runs({ runs, now }) {
  const [chosenId, setChosenId] = useState();
  if (!runs.length) return html`<p class="runs muted">No run has been recorded yet.</p>`;
  const selected = runs.findLast((run) => idOf(run) === chosenId) ?? runs.at(-1);
  const move = ({ key, target }) => {
    const buttons = [...target.parentNode.children];
    const next = STEPS[key] && buttons[buttons.indexOf(target) + STEPS[key]];
    next?.focus();
    next?.click();
  };
  const mark = (run) => {
    const label = [outcomeOf(run), timeOf(run.started ?? run.scheduled)].filter(Boolean).join(", ");
    return html`
      <button
        key=${idOf(run)}
        class="outcome-of-run ${run.outcome}"
        title=${label}
        aria-label=${label}
        aria-pressed=${run === selected}
        tabindex=${run === selected ? 0 : -1}
        onClick=${() => setChosenId(idOf(run))}
        onKeyDown=${move}
      >
        ${MARKS[run.outcome]}
      </button>
    `;
  };
  return html`
    <div class="runs">
      <div class="row muted small">
        Recent runs, the oldest first
        ${selected !== runs.at(-1) && html`<button class="text" onClick=${() => setChosenId()}>Show the latest</button>`}
      </div>
      <div class="strip" role="group" aria-label="Recent runs">${runs.map(mark)}</div>
      <${Details} run=${selected} now=${now} />
    </div>
  `;
}
