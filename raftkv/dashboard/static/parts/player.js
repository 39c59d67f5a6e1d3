// The controls and the list of steps of a recording. `playback` comes from `usePlayback`.
import { moment, percent } from "../lib/format.js";
import { html, useEffect, useListener, useMemo, useRef } from "../lib/ui.js";

const ICONS = {
  "Step back": "M2 2h2v12H2zM14 2v12L5 8z",
  Play: "M4 1v14l11-7z",
  Stop: "M3 2h4v12H3zM9 2h4v12H9z",
  "Step forward": "M12 2h2v12h-2zM2 2v12l9-6z",
};

const Control = ({ label, kind, repeatable, onClick }) => html`
  <button class=${kind} aria-label=${label} title=${label} data-repeatable=${repeatable} onClick=${onClick}>
    <svg class="icon" viewBox="0 0 16 16"><path d=${ICONS[label]} /></svg>
  </button>
`;

export function Transport({ recording, playback }) {
  const { start, end, steps } = recording;
  useListener(document, "keydown", (event) => {
    const move = { ArrowLeft: playback.back, ArrowRight: playback.forward }[event.key];
    if (move && !event.altKey && !event.metaKey && !event.target.matches("input, select")) move();
  });
  return html`
    <div class="transport">
      <${Control} label="Step back" repeatable onClick=${playback.back} />
      <${Control} label=${playback.playing ? "Stop" : "Play"} kind="primary" onClick=${playback.toggle} />
      <${Control} label="Step forward" repeatable onClick=${playback.forward} />
      <div class="track">
        <div>${steps.map((step) => step.major && html`<i style=${{ left: percent(step.at, start, end) }}></i>`)}</div>
        <input
          type="range"
          aria-label="Time"
          aria-valuetext=${moment(playback.time)}
          min=${start}
          max=${end}
          step="any"
          value=${playback.time}
          onInput=${(event) => playback.seek(event.target.valueAsNumber)}
        />
      </div>
      <span class="time">${moment(playback.time)}</span>
    </div>
  `;
}

export function Steps({ steps, playback }) {
  const list = useRef();
  const current = steps.findLastIndex((step) => step.at <= playback.time);
  useEffect(() => {
    // `scrollIntoView` is avoided because it would scroll the whole page too.
    list.current.scrollTop = (list.current.children[current]?.offsetTop ?? 0) - list.current.clientHeight / 2;
  }, [current]);
  const item = (step, index) => html`
    <li
      class="${step.major ? "major" : ""} ${index > current ? "future" : ""}"
      aria-current=${index === current && "step"}
    >
      <button class="step" tabindex=${index === Math.max(0, current) ? 0 : -1} onClick=${() => playback.seek(step.at)}>
        <time>${moment(step.at)}</time><span>${step.text}</span>
      </button>
    </li>
  `;
  const items = useMemo(() => steps.map(item), [steps, current]);
  return html`<ol class="steps scroll" ref=${list}>
    ${items}
  </ol>`;
}

/** A list of steps without playback. `format` turns their times into text. */
export function StepList({ steps, format }) {
  const item = (step) => html`
    <li class=${step.major ? "major" : ""}>
      <div class="step"><time>${format(step.at)}</time><span>${step.text}</span></div>
    </li>
  `;
  return useMemo(
    () =>
      html`<ol class="steps scroll" tabindex="0">
        ${steps.map(item)}
      </ol>`,
    [steps],
  );
}
