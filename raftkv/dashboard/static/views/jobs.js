// Scheduled and leader-only jobs: who runs them, how their runs have gone, and the buttons that control them.
import { post, useAction } from "../lib/api.js";
import { fromAddress, toAddress, toHex } from "../lib/bytes.js";
import { dayAndClock, duration, number } from "../lib/format.js";
import { html, useMemo, useState } from "../lib/ui.js";
import { AddressField } from "../parts/address_field.js";
import { Confirmation } from "../parts/confirmation.js";
import { usePagedStream } from "../parts/pager.js";
import { ReadablePrefixes } from "../parts/readable_prefixes.js";
import { Runs } from "../parts/runs.js";
import { Button, Card, Choice, Empty, Facts, Heading, Problem } from "../parts/shell.js";

const linkFor = (prefix) => `#jobs/${toAddress(prefix)}`;
const process = (name) => html`<div class=${name ? "data" : "muted"}>${name || "an unnamed process"}</div>`;

function nextTime({ nextTime: time, paused, at }) {
  if (time == null) return paused && "none until it is resumed";
  const distance = time >= at ? `in ${duration(time - at)}` : `${duration(at - time)} late`;
  return html`${dayAndClock(time)} <span class="muted unbroken">${distance}</span>`;
}

function Actions({ job }) {
  const [isAsking, setAsking] = useState(false);
  const toggle = useAction(() => post(job.paused ? "resume-job" : "pause-job", { job: job.id }));
  return html`
    <div class="row">
      <${Button} enabled=${job.runner != null} onClick=${() => setAsking(true)}>Run now<//>
      <${Button} enabled=${!toggle.isBusy} onClick=${toggle.run}>${job.paused ? "Resume" : "Pause"}<//>
    </div>
    <${Problem} text=${toggle.error} />
    ${
      isAsking &&
      html`
        <${Confirmation}
          title="Run this job now?"
          button="Run the job"
          kind="primary"
          act=${() => post("run-job", { job: job.id })}
          onClose=${() => setAsking(false)}
        >
          <code>${job.name}</code>
          <p>The job runs once, even if it is paused. A run in progress finishes first.</p>
        <//>
      `
    }
  `;
}

function Job({ job, mayWrite }) {
  const isScheduled = job.kind === "scheduled";
  const more = job.standbyCount - job.standby.length;
  const facts = {
    Schedule: isScheduled ? job.schedule : "whenever one of its processes leads",
    ...(isScheduled && { "Next time": nextTime(job) }),
    "Run by": job.runner == null ? "nobody" : process(job.runner),
    "Standing by": job.standbyCount ? [job.standby.map(process), more > 0 && `and ${number(more)} more`] : "nobody",
  };
  const states = [
    job.runs.at(-1)?.outcome === "running" && ["running", "running"],
    job.requested && ["", "run requested"],
    job.paused && ["", "paused"],
    job.attention ? ["down", "needs attention"] : !job.paused && ["live", "OK"],
  ];
  const pills = states.filter(Boolean).map(([kind, text]) => html`<span class="pill ${kind}">${text}</span>`);
  return html`
    <${Card} title=${job.name} kind="job" aside=${html`<div class="row">${pills}</div>`}>
      ${job.attention && html`<p class="attention">${job.attention}</p>`}
      <div class="columns">
        <div class="stack">
          <${Facts} facts=${facts} />${mayWrite && isScheduled && html`<${Actions} job=${job} />`}
        </div>
        <${Runs} runs=${job.runs} now=${job.at} />
      </div>
    <//>
  `;
}

function Nothing({ page: { readable, count, troubled }, prefix }) {
  if (readable) return html`<${ReadablePrefixes} ids=${readable} linkFor=${linkFor} />`;
  if (count) return html`<${Empty} title=${troubled ? "No jobs on this page" : "No job needs attention"} />`;
  if (prefix) return html`<${Empty} title="No job's name begins with this prefix" />`;
  return html`
    <${Empty} title="No jobs yet" command="raftkv cron hello '* * * * *' -- date">
      A job appears once a process starts a ScheduledTask or a LeaderTask. Or run this in two terminals.
    <//>
  `;
}

function List({ prefix, mayWrite }) {
  const [attention, setAttention] = useState(0);
  const page = usePagedStream("jobs", { prefix: toHex(prefix), attention });
  const { jobs, count, troubled, error, pager } = page;
  const detail = mayWrite
    ? "Each job runs in one process at a time. Times are in your time zone."
    : "Times are in your time zone. To control jobs, run raftkv dashboard --allow-writes on this machine.";
  const options = [
    [0, `All ${number(count)}`],
    [1, `${number(troubled)} in need of attention`],
  ];
  return html`
    <div class="stack jobs">
      <${Heading} title="Jobs" detail=${detail}>
        ${count > 0 && html`<${Choice} label="Show" options=${options} value=${attention} onChange=${setAttention} />`}
        <${AddressField} label="Prefix" placeholder="Names that begin with" bytes=${prefix} linkFor=${linkFor} />
      <//>
      <${Problem} text=${error} />
      ${!jobs && !error && html`<${Empty} title="Looking for jobs">Among many keys, a prefix makes this quicker.<//>`}
      ${jobs?.length === 0 && html`<${Nothing} ...${{ page, prefix }} />`}
      ${jobs?.map((job) => html`<${Job} key="${job.kind} ${job.id}" ...${{ job, mayWrite }} />`)} ${pager}
    </div>
  `;
}

/** The list is not drawn again for each of the cluster's frames. */
export const Jobs = ({ argument = "", mayWrite }) =>
  useMemo(() => html`<${List} prefix=${fromAddress(argument)} mayWrite=${mayWrite} />`, [argument, mayWrite]);
