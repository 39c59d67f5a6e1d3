// The stories of the latest failovers. The address names one by its term.
import { download } from "../lib/api.js";
import { connection } from "../lib/commands.js";
import { clock } from "../lib/format.js";
import { html, useEffect, useState } from "../lib/ui.js";
import { Heading, NotFound, Problem } from "../parts/shell.js";
import { NoStories, Story } from "../parts/story.js";

export function Failovers({ cluster: { stories, measured, actions }, argument }) {
  const [problem, setProblem] = useState("");
  const story = argument ? stories.find((each) => String(each.term) === argument) : stories[0];
  useEffect(() => {
    // A new failover must not replace the story that is being read.
    if (story && /^#failovers\/?$/.test(location.hash)) location.replace(`#failovers/${story.term}`);
  });
  if (!story && argument && measured) {
    return html`
      <${Heading} title="Failovers" />
      <${NotFound} title="No failover is recorded for this term" link="#failovers" linkText="Show the latest one">
        The dashboard keeps only the latest changes of the leader.
      <//>
    `;
  }
  if (!story) {
    return html`
      <${Heading} title="Failovers" />
      <${NoStories} measured=${measured} command=${actions.includes("kill") && connection.killCommand}
        >Each change of the leader can be replayed here, step by step.<//
      >
    `;
  }
  const save = () =>
    download(`stories/${story.term}`, `raftkv-failover-term-${story.term}.html`).catch((error) =>
      setProblem(error.message),
    );
  return html`
    <${Problem} text=${problem} />
    <${Story} key=${story.term} story=${story}>
      <select aria-label="Failover" onChange=${(event) => (location.hash = `failovers/${event.target.value}`)}>
        ${stories.map((each) => html`<option key=${each.term} value=${each.term} selected=${each === story}>${clock(each.began)} ${each.title}</option>`)}
      </select>
      <button onClick=${save}>Save as one file</button>
    <//>
  `;
}
