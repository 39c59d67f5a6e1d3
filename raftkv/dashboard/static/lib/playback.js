// Moves through a recording (see `recording.py`), forwards and backwards.
import { prefersStillness, useFrames, useState } from "./ui.js";

const GLIDE_MS = 600; // from one step to the next, at the press of a button
const IDLE_SPEED = 3;
const STORY_STEP_MS = 1300;

/** The nodes and the faults at one moment. */
export function sceneAt(recording, time) {
  const nodes = new Map();
  for (const [at, state] of recording.states) {
    if (at > time) break;
    nodes.set(state.name, state);
  }
  return { nodes: [...nodes.values()], faults: recording.faults.findLast(([at]) => at <= time)?.[1] ?? [] };
}

/** The time after `ms`. It passes faster while no message is under way, because there is little to see. */
function advance(flights, time, ms) {
  const nextSent = flights.find((flight) => flight.arrived > time)?.sent ?? Infinity;
  return Math.max(time + ms, Math.min(nextSent, time + IDLE_SPEED * ms));
}

/**
 * The time in a recording, and the ways to change it.
 * With a `slowdown`, time passes that much slower. Without, every step takes equally long: in a real failover, some steps are
 * microseconds apart and others half a second.
 */
export function usePlayback(recording, { slowdown, autoplay = false } = {}) {
  const { start, end, steps } = recording;
  const [state, setState] = useState({ time: start, playing: autoplay && !prefersStillness() });
  const { playing, glide, until = end } = state;
  const time = Math.min(Math.max(state.time, start), end);
  const after = (at) => steps.find((step) => step.at > at)?.at ?? end;
  const before = (at) => steps.findLast((step) => step.at < at)?.at ?? start;

  useFrames(Boolean(playing || glide), (elapsed) => {
    if (glide) {
      const moved = time + glide.speed * elapsed;
      setState((moved - glide.to) * glide.speed >= 0 ? { time: glide.to } : { time: moved, glide });
    } else if (playing) {
      const next = after(time);
      const moved = slowdown
        ? Math.min(until, end, advance(recording.flights, time, elapsed / slowdown))
        : Math.min(next, time + ((next - before(next)) * elapsed) / STORY_STEP_MS);
      setState({ ...state, time: moved, playing: moved < Math.min(until, end) });
    }
  });

  const seek = (to) => setState({ time: to });
  const glideTo = (to) =>
    prefersStillness() ? seek(to) : setState({ time, glide: { to, speed: (to - time) / GLIDE_MS } });
  return {
    time,
    playing,
    seek,
    playFrom: (from, until) => setState({ time: from, playing: true, until }),
    toggle: () => setState({ time: time < end ? time : start, playing: !playing }),
    forward: () => glideTo(after(glide?.to ?? time)),
    back: () => glideTo(before(glide?.to ?? time)),
  };
}
