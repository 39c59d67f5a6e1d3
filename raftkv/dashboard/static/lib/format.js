// Numbers and times as text.
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat("en", { minimumFractionDigits: 1, maximumFractionDigits: 1 });
const timeOfDay = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const day = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });
const TERM_COLOURS = 6;

export const number = (value) => (value == null ? "–" : whole.format(value));
export const plural = (count, word) => `${number(count)} ${word}${count === 1 ? "" : "s"}`;
export const milliseconds = (value) => (value == null ? "–" : `${(value < 10 ? tenths : whole).format(value)} ms`);
export const moment = (ms) => `${ms < 0 ? "−" : ""}${tenths.format(Math.abs(ms))} ms`;
export const clock = (seconds) => timeOfDay.format(seconds * 1000);
export const dayAndClock = (seconds) => `${day.format(seconds * 1000)}, ${clock(seconds)}`;
export const exactClock = (seconds) => `${clock(seconds)}.${String(Math.floor(seconds * 1000)).slice(-3)}`;
export const termClass = (term) => `term-${term % TERM_COLOURS}`;
export const share = (value, from, to) => (to > from ? Math.min(1, Math.max(0, (value - from) / (to - from))) : 1);
export const percent = (value, from, to) => `${100 * share(value, from, to)}%`;

export function duration(seconds) {
  if (seconds < 120) return `${number(Math.max(0, seconds))} s`;
  if (seconds < 7200) return `${number(seconds / 60)} min`;
  return seconds < 172_800 ? `${number(seconds / 3600)} h` : `${number(seconds / 86_400)} days`;
}

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  const value = count / 1024 ** power;
  return `${(power && value < 10 ? tenths : whole).format(value)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Returns a running node's role, or else the state of its process. */
export const standing = (node) => (node.process === "up" ? node.role : node.process);
