// Throughput and latency over time, drawn by uPlot. Dashed lines mark failovers.
import { clock, milliseconds, number } from "../lib/format.js";
import { html, useEffect, useRef, useState } from "../lib/ui.js";
import uPlot from "../vendor/uplot.js";
import { Card, Choice } from "./shell.js";

const HEIGHT = 170;
const FONT = "11px Inter, system-ui, sans-serif";
const SPANS = [1, 5, 10].map((minutes) => [60 * minutes, `${minutes} min`]);
const tick = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

// `column` is the position in a point of the history (see `cluster_view.py`).
const THROUGHPUT = {
  title: "Throughput",
  unit: "requests per second",
  format: (value) => (value == null ? "–" : `${number(value)}/s`),
  lines: [
    { label: "writes", column: 1, colour: "blue", filled: true },
    { label: "reads", column: 4, colour: "green", filled: true },
  ],
};
const LATENCY = {
  title: "Latency",
  unit: "milliseconds",
  format: milliseconds,
  lines: [
    { label: "write median", column: 2, colour: "blue" },
    { label: "write p99", column: 3, colour: "violet" },
    { label: "read p99", column: 6, colour: "green" },
  ],
};

/** A canvas does not understand CSS variables or `light-dark()`, so an element resolves them. */
function resolveColour(element, name) {
  element.style.outlineColor = `var(--${name})`;
  return getComputedStyle(element).outlineColor;
}

function drawFailovers(plot, failovers, colour) {
  const { ctx, bbox } = plot;
  const ratio = devicePixelRatio;
  ctx.save();
  Object.assign(ctx, { strokeStyle: colour, fillStyle: colour, lineWidth: ratio });
  Object.assign(ctx, { font: `600 ${FONT.replace("11", 11 * ratio)}`, textAlign: "center", textBaseline: "bottom" });
  ctx.setLineDash([4 * ratio, 3 * ratio]);
  let labelEnd = 0;
  for (const { since, name } of failovers) {
    const x = Math.round(plot.valToPos(since, "x", true));
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
    const half = ctx.measureText(`${name} leads`).width / 2;
    const centre = Math.min(x, ctx.canvas.width - half);
    if (centre - half < labelEnd) continue;
    ctx.fillText(`${name} leads`, centre, bbox.top - 2 * ratio);
    labelEnd = centre + half + 6 * ratio;
  }
  ctx.restore();
}

function createPlot(element, { lines }, shown, onHover) {
  const colour = (name) => () => resolveColour(element, name);
  const axis = { stroke: colour("muted"), font: FONT, grid: { stroke: colour("line"), width: 1 }, ticks: { size: 0 } };
  const line = ({ colour: name, filled }) => ({
    stroke: colour(name),
    fill: filled ? () => colour(name)().replace(")", ", 0.1)").replace("rgb(", "rgba(") : undefined,
    width: 1.5,
    // A point without neighbours has no line that would show it.
    points: { show: false, size: 4, fill: colour(name), filter: (plot, series) => lonePoints(plot.data[series]) },
  });
  const options = {
    width: element.clientWidth,
    height: HEIGHT,
    padding: [18, 26, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, points: { size: 7 } },
    scales: {
      x: { range: () => shown.current.range },
      y: { range: (_, __, top) => uPlot.rangeNum(0, Math.max(top ?? 0, 1), 0.1, true) },
    },
    axes: [
      { ...axis, size: 24, space: 80, values: (_, times) => times.map(clock) },
      { ...axis, size: 40, values: (_, values) => values.map(tick.format) },
    ],
    series: [{}, ...lines.map(line)],
    hooks: {
      draw: [(plot) => drawFailovers(plot, shown.current.failovers, colour("amber")())],
      setCursor: [(plot) => onHover(plot.data[0]?.[plot.cursor.idx] ?? null)],
    },
  };
  return new uPlot(options, [[], ...lines.map(() => [])], element);
}

const lonePoints = (values) =>
  [...values.keys()].filter((index) => values[index] != null && values[index - 1] == null && values[index + 1] == null);

function Chart({ chart, history, leaders, span, aside }) {
  const [element, plot, shown] = [useRef(), useRef(), useRef()];
  const [hovered, setHovered] = useState(null);
  const end = (history.at(-1)?.[0] ?? 0) + 1;
  const points = history.slice(-span);
  const failovers = leaders.slice(1).filter(({ since }) => since >= end - span && since < end);
  shown.current = { range: [end - span, end], failovers };

  useEffect(() => {
    plot.current = createPlot(element.current, chart, shown, setHovered);
    const observer = new ResizeObserver(([{ contentRect }]) => {
      if (contentRect.width) plot.current.setSize({ width: contentRect.width, height: HEIGHT });
    });
    observer.observe(element.current);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, []);
  useEffect(() => {
    // A point covers a whole second, so it is drawn in the middle of that second.
    const columns = chart.lines.map(({ column }) => points.map((point) => point[column]));
    plot.current.setData([points.map(([second]) => second + 0.5), ...columns]);
  }, [history, leaders, span]);

  const point = points.find(([second]) => second + 0.5 === hovered) ?? points.at(-1);
  const elected = failovers.findLast(({ since }) => Math.floor(since) === point?.[0]);
  const marks = failovers.map(({ name, since }) => `; ${name} took over at ${clock(since)}`).join("");
  const reading = ({ label, column, colour }) =>
    html`<li><i style=${{ background: `var(--${colour})` }}></i>${label} <b>${chart.format(point?.[column])}</b></li>`;
  return html`
    <${Card} title=${chart.title} aside=${aside ?? chart.unit}>
      <div class="chart" ref=${element} role="img" aria-label="${chart.title} in ${chart.unit}${marks}"></div>
      <ul class="readings">
        <li><time>${point && clock(point[0])}</time></li>
        ${chart.lines.map(reading)} ${elected && html`<li class="elected">${elected.name} took over</li>`}
      </ul>
    <//>
  `;
}

export function Charts({ history, leaders }) {
  const [span, setSpan] = useState(SPANS[0][0]);
  const choice = html`<${Choice} label="Last" options=${SPANS} value=${span} onChange=${setSpan} />`;
  return html`
    <${Chart} chart=${THROUGHPUT} ...${{ history, leaders, span }} aside=${choice} />
    <${Chart} chart=${LATENCY} ...${{ history, leaders, span }} />
  `;
}
