// One item of a queue: its whole value and error, and the buttons that retry, correct and remove it.
import { useFetched, useStream } from "../../lib/api.js";
import { valueBytes, valueText } from "../../lib/bytes.js";
import { dayAndClock, number } from "../../lib/format.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../lib/ui.js";
import { drafts } from "../keys/editor.js";
import { Value } from "../keys/value.js";
import { ValueField } from "../keys/value_field.js";
import { Button, Card, Empty, Facts, Problem } from "../shell.js";
import { ItemDialog } from "./dialogs.js";
import { Breadcrumbs, deliveriesOf, stateDetail, StatePill } from "./facts.js";
import { fieldsOf, linkTo } from "./place.js";

const EDITED_MEANWHILE =
  "Somebody has edited the item since you began. The confirmation shows what your value would change now.";

function Failure({ failure: { error, time, worker, deliveries } }) {
  const facts = {
    Time: time != null && dayAndClock(time),
    Worker: worker && html`<span class="data">${worker}</span>`,
    Delivery: deliveries > 0 && number(deliveries),
  };
  return html`
    <${Card} title="Last failure">
      <${Facts} facts=${facts} />
      <pre class="value scroll" tabindex="0" role="group" aria-label="Error">${error}</pre>
    <//>
  `;
}

function Correction({ draft, change, mayRetry, onRetry, onCancel }) {
  const element = useRef();
  useLayoutEffect(() => element.current.querySelector("textarea").focus(), []);
  const retryOnControlEnter = (event) =>
    event.key === "Enter" && (event.ctrlKey || event.metaKey) && mayRetry && onRetry();
  return html`
    <div class="editor" ref=${element} onKeyDown=${retryOnControlEnter}>
      <${ValueField} label="Corrected value" rows=${10} draft=${draft} change=${change} />
      <div class="row">
        <${Button} kind="primary" enabled=${mayRetry} onClick=${onRetry}>Retry with this value<//>
        <button onClick=${onCancel}>Cancel</button>
      </div>
    </div>
  `;
}

export function Item({ place, mayWrite, onOutcome }) {
  // `item` is null if the item does not exist. The value can be large, so it is not part of the stream's updates.
  const { item, denied, error } = useStream(`queue-item?${new URLSearchParams(fieldsOf(place))}`);
  const stored = useFetched(item ? "queue-value" : null, fieldsOf(place), { now: item?.digest });
  const bytes = useMemo(() => (stored.value == null ? undefined : atob(stored.value)), [stored]);
  const draftId = linkTo({ ...place, prefix: "", state: "" });
  const [draft, setDraft] = useState(drafts.get(draftId));
  const change = (fields) => setDraft(drafts.set(draftId, { ...draft, ...fields }).get(draftId));
  const beginCorrection = () => setDraft({ ...valueText(bytes), digest: stored.digest });
  const endCorrection = () => (drafts.delete(draftId), setDraft());
  const [question, setQuestion] = useState(null);
  const ask = (action, correction) => setQuestion({ action, item, correction });
  const onDone = (outcome) => {
    endCorrection();
    onOutcome(outcome);
    location.replace(linkTo({ ...place, item: undefined }));
  };
  const isLoaded = Boolean(item) && bytes !== undefined;
  const value = () => {
    if (draft) {
      const onRetry = () => ask("retry", { before: bytes, after: valueBytes(draft), digest: stored.digest });
      return html`
        <${Problem} text=${isLoaded && draft.digest !== stored.digest && EDITED_MEANWHILE} />
        <${Correction} mayRetry=${isLoaded} onCancel=${endCorrection} ...${{ draft, change, onRetry }} />
      `;
    }
    return html`
      ${isLoaded ? html`<${Value} bytes=${bytes} />` : !stored.error && html`<p class="muted">Loading…</p>`}
      ${
        mayWrite &&
        html`<div class="row">
          <button onClick=${() => ask("retry")}>Retry</button>
          <${Button} enabled=${isLoaded} onClick=${beginCorrection}>Correct the value<//>
          <button class="risky" onClick=${() => ask("remove")}>Remove</button>
        </div>`
      }
    `;
  };
  const facts = item && {
    State: html`<${StatePill} item=${item} /> ${stateDetail(item)}`,
    Deliveries: deliveriesOf(item),
  };
  return html`
    <${Breadcrumbs} place=${place} />
    <${Problem} text=${error || stored.error} />
    ${denied && html`<${Empty} title="You may not read this queue" />`}
    ${item === null && !denied && html`<${Empty} title="This item is not in the queue">It may have been processed or removed, or retried under a new ID.<//>`}
    ${
      (item || draft) &&
      html`<div class="columns ragged">
        <${Card} title="Item" kind="queue-item">${item && html`<${Facts} facts=${facts} />`}${value()}<//>
        ${item?.failure && html`<${Failure} failure=${item.failure} />`}
      </div>`
    }
    ${question && html`<${ItemDialog} ...${question} place=${place} onDone=${onDone} onClose=${() => setQuestion(null)} />`}
  `;
}
