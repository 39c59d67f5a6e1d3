// Moves through a recording (see `recording.py`), forwards and backwards.
import { prefersReducedMotion, useFrames, useState } from "./ui.js";

const GLIDE_MS = 600; // the duration of the animation when the user steps forward or back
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

/** Returns `time` advanced by `ms`. Time runs faster while no message is in flight, because there is little to see. */
function advance(flights, time, ms) {
  const nextSent = flights.find((flight) => flight.arrived > time)?.sent ?? Infinity;
  return Math.max(time + ms, Math.min(nextSent, time + IDLE_SPEED * ms));
}

/**
 * Returns the current time in a recording, and functions that change it.
 * With a `slowdown`, time passes that much slower. Otherwise every step takes equally long to play, because the steps
 * of a real failover can be anything from microseconds to half a second apart.
 */
export function usePlayback(recording, { slowdown, autoplay = false } = {}) {
  const { start, end, steps } = recording;
  const [state, setState] = useState({ time: start, playing: autoplay && !prefersReducedMotion() });
  const { playing, glide, until = end } = state;
  const time = Math.min(Math.max(state.time, start), end);
  const after = (at) => steps.find((step) => step.at > at)?.at ?? end;
  const before = (at) => steps.findLast((step) => step.at < at)?.at ?? start;

  useFrames(Boolean(playing || glide), (elapsed) => {
    if (glide) {
      const newTime = time + glide.speed * elapsed;
      setState((newTime - glide.to) * glide.speed >= 0 ? { time: glide.to } : { time: newTime, glide });
    } else if (playing) {
      const next = after(time);
      const newTime = slowdown
        ? Math.min(until, end, advance(recording.flights, time, elapsed / slowdown))
        : Math.min(next, time + ((next - before(next)) * elapsed) / STORY_STEP_MS);
      setState({ ...state, time: newTime, playing: newTime < Math.min(until, end) });
    }
  });

  const seek = (to) => setState({ time: to });
  const glideTo = (to) =>
    prefersReducedMotion() ? seek(to) : setState({ time, glide: { to, speed: (to - time) / GLIDE_MS } });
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
