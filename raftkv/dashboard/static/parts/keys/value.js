// Shows a value, or the difference between two.
import { escapedText, plainText, valueText } from "../../lib/bytes.js";
import { number, plural } from "../../lib/format.js";
import { formatJson, isJson, jsonPieces } from "../../lib/json.js";
import { html, useMemo, useState } from "../../lib/ui.js";
import Diff from "../../vendor/diff.js";

const CHARACTERS_SHOWN = 30_000; // laying out a megabyte of text takes a browser seconds
const CONTEXT_LINES = 3;
const CONTEXT_CHARACTERS = 200;
const DIFF_LINES_SHOWN = 1000;
const DIFF_TIMEOUT_MS = 500;

export const FORM_NOTES = {
  crlf: "Lines end with CRLF.",
  escaped: "Invalid UTF-8 and invisible characters are escaped, as in \\xff.",
};

export function Value({ bytes, raw, label = "Value" }) {
  const [showsAll, setShowsAll] = useState(false);
  return useMemo(() => {
    if (!bytes) return html`<p class="muted">The value is empty.</p>`;
    const shownBytes = showsAll ? bytes : bytes.slice(0, CHARACTERS_SHOWN + 1);
    const { text: rawText, form } = plainText(bytes) ?? { text: escapedText(shownBytes), form: "escaped" };
    const isFormatted = !raw && form !== "escaped" && isJson(rawText);
    const text = isFormatted ? formatJson(rawText) : rawText;
    const isLong = text.length > CHARACTERS_SHOWN;
    const isCut = isLong && !showsAll;
    const piece = ([kind, part]) => (kind ? html`<span class="json-${kind}">${part}</span>` : part);
    const content = isCut
      ? text.slice(0, CHARACTERS_SHOWN)
      : isFormatted && !isLong
        ? jsonPieces(text).map(piece)
        : text;
    return html`
      <pre class="value scroll" tabindex="0" role="group" aria-label=${label}>${content}</pre>
      ${isCut && html`<button class="text" onClick=${() => setShowsAll(true)}>Show all ${number(bytes.length)} bytes</button>`}
      ${FORM_NOTES[form] && html`<p class="muted small">${FORM_NOTES[form]}</p>`}
    `;
  }, [bytes, raw, showsAll]);
}

class LineDiff extends Diff {
  tokenize = (text) => text.match(/[^\n]*\n|[^\n]+/g) ?? [];
  join = (lines) => lines;
}

/** Returns two texts that differ if the values do. JSON is formatted, unless that would hide the difference. */
function comparableTexts(values) {
  const [one, other] = values.map(valueText);
  if (one.form !== other.form) return values.map(escapedText);
  const texts = [one.text, other.text];
  const formatted = texts.every(isJson) ? texts.map(formatJson) : texts;
  return formatted[0] === formatted[1] ? texts : formatted;
}

/** Returns pairs of a kind ("added", "removed", "same" or "gap") and a line. */
function diffLines(before, after) {
  const differ = new LineDiff();
  const parts = differ.diff(before, after, { timeout: DIFF_TIMEOUT_MS }) ?? [
    { removed: true, value: differ.tokenize(before) },
    { added: true, value: differ.tokenize(after) },
  ];
  return parts.flatMap(({ added, removed, value: lines }, index) => {
    const kind = added ? "added" : removed ? "removed" : "same";
    const rows = lines.map((line) => [kind, line]);
    const [head, tail] = [index > 0, index < parts.length - 1].map((hasNeighbour) => hasNeighbour * CONTEXT_LINES);
    const gap = rows.length - head - tail;
    return kind === "same" && gap > 1 ? rows.toSpliced(head, gap, ["gap", plural(gap, "unchanged line")]) : rows;
  });
}

/** Keeps `length` characters at each end. */
export const shorten = (text, length) =>
  text.length > 2 * length ? `${text.slice(0, length)} … ${text.slice(-length)}` : text;

/** Marks the part of `line` that differs from `other`, the line that it replaces or that replaces it. */
function markChange(line, other) {
  const shorter = Math.min(line.length, other.length);
  let [head, tail] = [0, 0];
  while (head < shorter && line[head] === other[head]) head++;
  while (tail < shorter - head && line.at(-1 - tail) === other.at(-1 - tail)) tail++;
  if (/[\ud800-\udbff]/.test(line[head - 1])) head--; // keep surrogate pairs whole
  if (tail && /[\udc00-\udfff]/.test(line.at(-tail))) tail--;
  const [start, end] = [line.slice(0, head), line.slice(line.length - tail)].map((text) =>
    shorten(text, CONTEXT_CHARACTERS),
  );
  const change = shorten(line.slice(head, line.length - tail), 10 * CONTEXT_CHARACTERS).replace("\n", "↵");
  return [start, html`<mark>${change}</mark>`, end];
}

export function Difference({ before, after }) {
  return useMemo(() => {
    if (before === after) return html`<p class="muted">The values are the same.</p>`;
    const rows = diffLines(...comparableTexts([before, after]));
    const kindAt = (index) => rows[index]?.[0];
    const replacesOneLine = (at) =>
      kindAt(at) === "removed" &&
      kindAt(at + 1) === "added" &&
      kindAt(at - 1) !== "removed" &&
      kindAt(at + 2) !== "added";
    const row = ([kind, line], index) => {
      const other = replacesOneLine(index) ? rows[index + 1] : replacesOneLine(index - 1) && rows[index - 1];
      const Tag = { added: "ins", removed: "del" }[kind] ?? "div";
      return html`<${Tag} class=${kind}
        >${other ? markChange(line, other[1]) : shorten(line, 5 * CONTEXT_CHARACTERS)}<//
      >`;
    };
    return html`
      <div class="difference data scroll" tabindex="0" role="group" aria-label="Difference">
        ${rows.slice(0, DIFF_LINES_SHOWN).map(row)}
        ${rows.length > DIFF_LINES_SHOWN && html`<div class="gap">and ${plural(rows.length - DIFF_LINES_SHOWN, "more line")}</div>`}
      </div>
    `;
  }, [before, after]);
}
