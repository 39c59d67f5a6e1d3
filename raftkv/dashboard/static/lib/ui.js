// Preact with tagged templates instead of JSX, and our general hooks.
import { useEffect, useRef, useState } from "../vendor/hooks.js";
import htm from "../vendor/htm.js";
import { h } from "../vendor/preact.js";

export { useEffect, useLayoutEffect, useMemo, useRef, useState } from "../vendor/hooks.js";
export { render } from "../vendor/preact.js";
export const html = htm.bind(h);

export const prefersReducedMotion = () => matchMedia("(prefers-reduced-motion: reduce)").matches;

/** Returns a ref that always has the latest `value`, for callbacks that were created in an earlier render. */
function useLatest(value) {
  const latest = useRef();
  latest.current = value;
  return latest;
}

export function useListener(target, type, listener) {
  const latest = useLatest(listener);
  useEffect(() => {
    const call = (event) => latest.current(event);
    target.addEventListener(type, call);
    return () => target.removeEventListener(type, call);
  }, [target, type]);
}

/** While `active`, calls `onFrame` before each repaint with the milliseconds since the previous one. */
export function useFrames(active, onFrame) {
  const latest = useLatest(onFrame);
  useEffect(() => {
    if (!active) return;
    let previous;
    let request = requestAnimationFrame(function frame(now) {
      request = requestAnimationFrame(frame);
      latest.current(Math.min(now - (previous ?? now), 200)); // capped, because a hidden tab gets no frames
      previous = now;
    });
    return () => cancelAnimationFrame(request);
  }, [active]);
}

/** Returns `value` as it was when it last stayed the same for `ms`, so that costly work waits for a pause in typing. */
export function useSettled(value, ms) {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), ms);
    return () => clearTimeout(timer);
  }, [value]);
  return settled;
}

/** The part of the address after "#". */
export function useHash() {
  const [, setHash] = useState();
  useListener(window, "hashchange", () => setHash(location.hash));
  return location.hash.slice(1);
}
