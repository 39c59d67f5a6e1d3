// The first view: the cluster at a glance, and the buttons that break it.
import { post } from "../lib/api.js";
import { clock, exactClock, milliseconds, moment, number, termClass } from "../lib/format.js";
import { alarmsText, headline } from "../lib/headline.js";
import { html, prefersReducedMotion, useState } from "../lib/ui.js";
import { Charts } from "../parts/charts.js";
import { FaultList, NodeFaults, QuickFaults } from "../parts/faults.js";
import { Legend } from "../parts/flights.js";
import { LiveFlights } from "../parts/live_flights.js";
import { Logs } from "../parts/logs.js";
import { StepList } from "../parts/player.js";
import { Ring } from "../parts/ring.js";
import { Card, Choice, Heading, Problem } from "../parts/shell.js";
import { NoStories, Outcome } from "../parts/story.js";

const LEADERS_SHOWN = 5;

function Rate({ title, summary }) {
  return html`
    <div class="rate ${title}">
      <p><b class="figure">${number(summary?.rate)}</b> <span class="muted">${title}/s</span></p>
      <p class="muted small">
        <span>median ${milliseconds(summary?.p50)}</span> <span>p99 ${milliseconds(summary?.p99)}</span>
      </p>
    </div>
  `;
}

function Requests({ cluster, onLoad }) {
  const { load, measured, nodes } = cluster;
  const rates = nodes.some((node) => node.process === "up") ? cluster.rates : {};
  const options = load.rates.map((rate) => [rate, rate ? `${number(rate)}/s` : "off"]);
  const choice =
    onLoad && html`<${Choice} label="Test load" options=${options} value=${load.rate} onChange=${onLoad} />`;
  return html`
    <${Card} title="Requests" aside=${choice}>
      <${Problem} text=${load.problem} />
      ${
        measured
          ? html`<div class="rates">
              <${Rate} title="writes" summary=${rates.writes} />
              <${Rate} title="reads" summary=${rates.reads} />
            </div>`
          : html`<p class="muted">
              These nodes report only their status. To see requests, messages and failovers, you need current raftkv
              nodes and, if authentication is enabled, the root role.
            </p>`
      }
    <//>
  `;
}

function LastFailover({ story, measured, mayInjectFaults }) {
  return html`
    <${Card}
      title="Last failover"
      kind="summary"
      aside=${story && html`<a href="#failovers/${story.term}">Step through it</a>`}
    >
      ${
        story
          ? html`<${Outcome} story=${story} /><${StepList} steps=${story.summary} format=${moment} />`
          : html`<${NoStories} measured=${measured} title=${mayInjectFaults && "Go on, kill the leader"}>
              When the leader fails, the others elect a new one. A timeline of the election will appear here.
            <//>`
      }
    <//>
  `;
}

function Leaders({ leaders, at }) {
  const item = ({ name, term, since }, index) => html`
    <li
      class=${termClass(term)}
      style=${{ flexGrow: Math.log2(2 + Math.max(0, Math.round((leaders[index + 1]?.since ?? at) - since))) }}
    >
      <b>${name}</b> term ${term}<br /><time>${clock(since)}</time>
    </li>
  `;
  return html`<ol class="leaders" aria-label="Who has led since when">
    ${leaders.map(item).slice(-LEADERS_SHOWN)}
  </ol>`;
}

export function Cluster({ cluster, mayChange }) {
  const { nodes, links, faults, actions, measured } = cluster;
  const [selected, setSelected] = useState(null);
  const [moving, setMoving] = useState(!prefersReducedMotion());
  const [problem, setProblem] = useState("");
  const mayInjectFaults = mayChange && actions.length > 0;
  const change = (path, body) => post(path, body).catch((error) => setProblem(error.message));
  const act = async (...pairs) => {
    setProblem("");
    for (const [action, target] of pairs) await change("faults", { action, target });
  };
  const motion = html`<label
    ><input type="checkbox" checked=${moving} onChange=${() => setMoving(!moving)} /> Messages, slowed down</label
  >`;
  return html`
    <${Heading} ...${headline(cluster)}>
      ${mayInjectFaults && html`<${QuickFaults} ...${{ nodes, faults, act }} leader=${cluster.leader?.name ?? null} />`}
    <//>
    <${Problem} text=${problem} />
    <${Problem} text=${alarmsText(cluster.conditions)} />
    <div class="columns">
      <${Card} title="Who hears whom" kind="stage" aside=${motion}>
        <${Ring} ...${{ nodes, links, faults, selected }} onSelect=${mayInjectFaults && setSelected}>
          ${moving && html`<${LiveFlights} nodes=${nodes} messages=${cluster.messages} />`}
        <//>
        <${Legend} />
        ${mayInjectFaults && html`<${NodeFaults} ...${{ nodes, selected, actions, act }} />`}
        <${FaultList} faults=${faults} act=${mayInjectFaults && act} />
      <//>
      <div class="stack">
        <${Requests} cluster=${cluster} onLoad=${mayChange && ((rate) => change("load", { rate }))} />
        <${LastFailover} story=${cluster.stories[0]} ...${{ measured, mayInjectFaults }} />
      </div>
      ${measured && html`<${Charts} history=${cluster.history} leaders=${cluster.leaders} />`}
      <${Logs} nodes=${nodes} />
      <${Card} title="Leaders and events" kind="fill">
        <${Leaders} leaders=${cluster.leaders} at=${cluster.at} />
        <${StepList} steps=${cluster.events} format=${exactClock} />
      <//>
    </div>
  `;
}
