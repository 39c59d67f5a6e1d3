// The page of `raftkv sim`. The server makes a recording from a lesson, a seed and the user's actions.
import { get } from "../lib/api.js";
import { sceneAt, usePlayback } from "../lib/playback.js";
import { html, useEffect, useHash, useState } from "../lib/ui.js";
import { FaultList, NodeFaults, QuickFaults } from "../parts/faults.js";
import { Flights, Legend, RAFT_WORDS } from "../parts/flights.js";
import { Logs } from "../parts/logs.js";
import { Steps, Transport } from "../parts/player.js";
import { Ring } from "../parts/ring.js";
import { Card, Choice, Heading, NotFound, Problem, Shell } from "../parts/shell.js";

const SLOWDOWNS = [200, 50, 10].map((factor) => [factor, `${factor}×`]);
const EXTENSION_MS = 2000;
const WORDS = {
  raft: { ...RAFT_WORDS, refusal: "refusal" },
  paxos: {
    vote: "prepare",
    "vote-reply": "promise",
    entries: "accept",
    "entries-reply": "accepted",
    refusal: "refusal",
  },
};
const WRITE = ["write", "Send a write", ["up"], true];
const ROLE_ACTIONS = {
  proposer: [["campaign", "Propose now", ["up"]]],
  follower: [["campaign", "Time out now", ["up"]], WRITE],
  leader: [WRITE],
};

function leaderOf(nodes) {
  const leaders = nodes.filter((node) => node.role === "leader" && node.process === "up");
  return leaders.sort((one, other) => other.term - one.term)[0]?.name ?? null;
}

function Checks({ recording: { checks, violation } }) {
  return html`
    <${Card} title="Checked after every step" aside=${violation ? "one has failed" : "all hold in this run"}>
      <${Problem} text=${violation} />
      <ul class="checks">
        ${checks.map((check) => html`<li>${check}</li>`)}
      </ul>
    <//>
  `;
}

function Run({ recording, run, setRun, autoplay }) {
  const [slowdown, setSlowdown] = useState(50);
  const [selected, setSelected] = useState(null);
  const playback = usePlayback(recording, { slowdown, autoplay });
  const { time } = playback;
  const { nodes, faults } = sceneAt(recording, time);
  const isRaft = recording.algorithm === "raft";
  const comments = recording.steps.filter((step) => step.major);
  const next = comments.find((step) => step.at > time);

  // An action in the past changes the rest of the run, so later actions are dropped.
  const act = async (...pairs) => {
    const at = Math.round(time * 10) / 10;
    playback.seek(at);
    await setRun({
      ...run,
      actions: [...run.actions.filter(([when]) => when <= at), ...pairs.map((pair) => [at, ...pair])],
    });
    playback.playFrom(at);
  };
  const goOn = async () => {
    if (next) return playback.playFrom(time, next.at);
    if (time >= recording.end) await setRun({ ...run, length: recording.end + EXTENSION_MS });
    playback.playFrom(time);
  };
  const detail = isRaft
    ? "The consensus code of raftkv, in simulated time."
    : "Single-decree Paxos, in simulated time.";
  const more = ROLE_ACTIONS[nodes.find((node) => node.name === selected)?.role];
  const settings = html`
    <div class="row">
      <button
        class="quiet"
        data-repeatable
        aria-disabled=${!run.actions.length}
        onClick=${() => setRun({ ...run, actions: run.actions.slice(0, -1) })}
      >
        Undo my last action
      </button>
      <label
        >Seed
        <input
          type="number"
          min="0"
          defaultValue=${run.seed}
          onChange=${(event) => setRun({ seed: event.target.value, actions: [], length: 0 })}
      /></label>
    </div>
  `;
  return html`
    <${Heading} title=${recording.title} detail=${detail}>
      <${QuickFaults} ...${{ nodes, faults, act }} leader=${isRaft ? leaderOf(nodes) : undefined} />
    <//>
    <div class="columns">
      <${Card}
        title="Simulation"
        kind="stage"
        aside=${html`<${Choice} label="Messages slower by" options=${SLOWDOWNS} value=${slowdown} onChange=${setSlowdown} />`}
      >
        <div class="narration tall">
          <p aria-live="polite">${comments.findLast((step) => step.at <= time)?.text}</p>
          <button class="primary" onClick=${goOn}>Go on</button>
        </div>
        <${Ring} ...${{ nodes, faults, time, selected }} onSelect=${setSelected}>
          <${Flights} nodes=${nodes} flights=${recording.flights} time=${time} />
        <//>
        <${Legend} words=${WORDS[recording.algorithm]} />
        <${Transport} recording=${recording} playback=${playback} />
        <${NodeFaults} ...${{ nodes, selected, act, more }} actions=${recording.actions} />
        <${FaultList} faults=${faults} act=${act} />
      <//>
      <div class="stack">
        ${isRaft && html`<${Logs} nodes=${nodes} />`}
        <${Card} title="Steps" kind="fill" aside=${settings}
          ><${Steps} steps=${recording.steps} playback=${playback}
        /><//>
        <${Checks} recording=${recording} />
      </div>
    </div>
  `;
}

function Lesson({ lesson, seed }) {
  const [loaded, setLoaded] = useState(null);
  const [problem, setProblem] = useState("");
  const setRun = async (run) => {
    try {
      setLoaded({ run, recording: await get("run", { ...run, lesson, actions: JSON.stringify(run.actions) }) });
      setProblem("");
    } catch (error) {
      setProblem(error.message);
    }
  };
  useEffect(() => void setRun({ seed, actions: [], length: 0 }), []);
  return html`
    <${Problem} text=${problem} />
    ${loaded && html`<${Run} ...${loaded} setRun=${setRun} autoplay=${lesson === "raft"} />`}
  `;
}

export function Simulator({ hello }) {
  const lesson = useHash() || hello.lesson;
  const tabs = Object.entries(hello.lessons).map(([name, title]) => [name, title.split(":")[0]]);
  return html`
    <${Shell} tabs=${tabs} current=${lesson} badge="simulated">
      ${
        Object.hasOwn(hello.lessons, lesson)
          ? html`<${Lesson} key=${lesson} lesson=${lesson} seed=${hello.seed} />`
          : html`<${NotFound} title="There is no such lesson" link="#${hello.lesson}" linkText="Start a lesson" />`
      }
    <//>
  `;
}
