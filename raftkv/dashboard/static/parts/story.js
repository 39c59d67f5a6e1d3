// The story of one failover (see `failover.py`): its result, and its replay.
import { milliseconds, moment } from "../lib/format.js";
import { sceneAt, usePlayback } from "../lib/playback.js";
import { html } from "../lib/ui.js";
import { Flights, Legend } from "./flights.js";
import { Steps, Transport } from "./player.js";
import { Ring } from "./ring.js";
import { Card, Empty, Heading } from "./shell.js";

/** `measured` is whether the nodes report their events at all. */
export function NoStories({ measured, title, command, children }) {
  return measured
    ? html`<${Empty} title=${title || "No failover recorded yet"} command=${command}>${children}<//>`
    : html`<${Empty} title="Failovers are not shown">
        Only raftkv nodes report their elections and, if authentication is enabled, only to the root role.
      <//>`;
}

/** Says which part of the steps counts as the time without a write, and why the rest does not. */
function GapPeriod({ story: { gap, gap_max, resumed, gap_reasons } }) {
  const span = `from ${moment(resumed - gap)} to ${moment(resumed)}`;
  const period =
    gap_max == null
      ? `The time without a write runs ${span}.`
      : `The time without a write may be as long as ${milliseconds(gap_max)}, but is certain only ${span}.`;
  return html`<p class="gap-period">${[period, ...gap_reasons].join(" ")}</p>`;
}

export function Outcome({ story }) {
  const figure = (value, what, bound) =>
    html`<p>${bound}<b class="figure">${milliseconds(value)}</b> <span class="muted">${what}</span></p>`;
  return html`
    <div class="outcome">
      ${story.gap != null && figure(story.gap, "without a write", story.gap_max != null && "at least ")}
      ${figure(story.elected, "to a new leader")}
    </div>
    ${story.gap != null && html`<${GapPeriod} story=${story} />`}
    <p class="callers">
      ${story.callers.join(" ") || "No traffic was recorded. Turn on the test load to measure the next failover."}
    </p>
  `;
}

export function Story({ story, children }) {
  const playback = usePlayback(story);
  const scene = sceneAt(story, playback.time);
  const step = story.steps.findLast((each) => each.at <= playback.time);
  const when = new Date(story.began * 1000).toLocaleString();
  return html`
    <${Heading} title=${story.title} detail="Term ${story.term}, ${when}">${children}<//>
    <div class="columns">
      <${Card} title="Replay" kind="stage">
        <p class="narration" aria-live="polite">${step?.text ?? "Press play, or step with the arrow keys."}</p>
        <${Ring} ...${scene} selected=${step?.node}>
          <${Flights} nodes=${scene.nodes} flights=${story.flights} time=${playback.time} />
        <//>
        <${Legend} />
        <${Transport} recording=${story} playback=${playback} />
      <//>
      <div class="stack">
        <${Card} title="What callers saw"><${Outcome} story=${story} /><//>
        <${Card} title="Steps" kind="fill"><${Steps} steps=${story.steps} playback=${playback} /><//>
      </div>
    </div>
  `;
}
