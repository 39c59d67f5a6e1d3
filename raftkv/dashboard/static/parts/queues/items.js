// One queue: its counts, a page of its items, and the buttons that retry and remove them.
import { fromHex, keyText } from "../../lib/bytes.js";
import { dayAndClock, number } from "../../lib/format.js";
import { html, useState } from "../../lib/ui.js";
import { usePagedStream } from "../pager.js";
import { Button, Card, Choice, Empty, Problem } from "../shell.js";
import { DeadLettersDialog, ItemDialog } from "./dialogs.js";
import { Breadcrumbs, deliveriesOf, KindPill, stateDetail, StatePill, STATES, Troubles } from "./facts.js";
import { fieldsOf, linkTo } from "./place.js";
import { SteadyTable } from "./steady_table.js";

const NO_ITEMS = {
  "": "No item is in the queue",
  waiting: "No item is waiting",
  claimed: "No item is claimed",
  delayed: "No item is delayed",
  dead: "No dead letters",
};

/** IDs begin alike, and end with a random part. */
const shortId = (id) => (id.length > 12 ? `…${keyText(id.slice(-8))}` : keyText(id));

function LastFailure({ failure: { summary, error, time, worker }, showsValues }) {
  const origin = [time != null && dayAndClock(time), worker].filter(Boolean).join(" · ");
  const withoutMessage = html`${summary && `${summary} `}<span class="muted">(message hidden)</span>`;
  // The stream still has whole errors for a moment after the values have been hidden.
  const isWhole = error != null && (showsValues || error === summary);
  return html`
    <div class="data line" title=${isWhole ? error : summary}>${isWhole ? error : withoutMessage}</div>
    <div class="muted small line" title=${origin}>${origin}</div>
  `;
}

function ItemRow({ place, item, showsValues, ask }) {
  const id = fromHex(item.id);
  const preview = showsValues && item.preview;
  const button = (action, label) => html`
    <button
      class="text ${action}"
      aria-label="${label} ${shortId(id)}"
      onClick=${() => ask(action, { ...item, preview })}
    >
      ${label}
    </button>
  `;
  return html`
    <tr class=${item.hasLeft ? "has-left" : ""}>
      <td class="id">
        <a class="data line" title=${keyText(id)} href=${linkTo({ ...place, item: id })}>${shortId(id)}</a>
      </td>
      <td class="state">
        <${StatePill} item=${item} />
        <div class="muted small line">${stateDetail(item)}</div>
      </td>
      <td class="deliveries">${deliveriesOf(item)}</td>
      ${showsValues && html`<td class="item-value"><div class="data preview">${preview}</div></td>`}
      <td class="failure">
        ${item.failure && html`<${LastFailure} failure=${item.failure} showsValues=${showsValues} />`}
      </td>
      <td class="actions">
        ${item.hasLeft ? "no longer here" : ask && [button("retry", "Retry"), button("remove", "Remove")]}
      </td>
    </tr>
  `;
}

export function Items({ place, mayWrite, showsValues, onShowValues, onOutcome }) {
  const page = usePagedStream("queue", { ...fieldsOf(place), state: place.state, values: Number(showsValues) });
  const { queue, error, pager } = page;
  const counts = queue?.counts;
  // After a change of the state, the stream still has the items of the previous state for a moment.
  const items = page.state === place.state && page.items;
  // The open dialog, with the item or the counts as they were at the click.
  const [question, setQuestion] = useState(null);
  const [actionCount, setActionCount] = useState(0);
  const onDone = (outcome) => (setActionCount(actionCount + 1), onOutcome(outcome));
  const callbacks = { onClose: () => setQuestion(null), onDone };
  const open = (asked) => (onOutcome(""), setQuestion(asked));
  const ask = (action, item) => open({ action, item, place: { ...place, item: fromHex(item.id) } });
  const askForAll = (action, label) =>
    html`<${Button} enabled=${counts?.dead > 0} onClick=${() => open({ action, counts, place })}>${label}<//>`;
  const options = [
    ["", `In the queue ${number(counts && counts.waiting + counts.claimed + counts.delayed)}`],
    ...STATES.map(([state, title]) => [state, `${title} ${number(counts?.[state])}`]),
  ];
  const columns = ["Item", "State", "Deliveries", ...(showsValues ? ["Value"] : []), "Last failure", ""];
  const draw = (item) => html`<${ItemRow} key=${item.id} ask=${mayWrite && ask} ...${{ place, item, showsValues }} />`;
  const aside = html`
    <label
      ><input type="checkbox" checked=${showsValues} onChange=${() => onShowValues(!showsValues)} /> Show values</label
    >
  `;
  const content = () => {
    if (page.denied) return html`<${Empty} title="You may not read this queue" />`;
    if (!items) return !error && html`<p class="muted loading">Loading…</p>`;
    return html`
      <${SteadyTable} rows=${items} listId="${page.path} ${actionCount}" ...${{ columns, draw }}>
        <${Empty} title=${pager ? "No more items" : NO_ITEMS[place.state]} />
      <//>
    `;
  };
  return html`
    <div class="row spread">
      <${Breadcrumbs} place=${place} />
      <div class="row pills"><${KindPill} kind=${place.kind} />${queue && html`<${Troubles} queue=${queue} />`}</div>
    </div>
    <${Problem} text=${error} />
    <${Card} title="Items" kind="queue-items" aside=${aside}>
      <div class="row spread toolbar">
        <${Choice}
          label="Show"
          options=${options}
          value=${place.state}
          onChange=${(state) => location.assign(linkTo({ ...place, state }))}
        />
        ${
          mayWrite &&
          place.state === "dead" &&
          html`<div class="row">${askForAll("retry", "Retry all")}${askForAll("remove", "Remove all")}</div>`
        }
      </div>
      ${content()} ${pager}
    <//>
    ${question?.item && html`<${ItemDialog} offersCorrection ...${question} ...${callbacks} />`}
    ${question?.counts && html`<${DeadLettersDialog} deadNow=${counts?.dead} ...${question} ...${callbacks} />`}
  `;
}
