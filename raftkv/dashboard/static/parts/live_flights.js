// A sample of the messages that the nodes have counted, slowed down. The cost is independent of the message rate.
// Each message is a CSS animation, which the browser runs without this page's scripts.
import { placesOf, pointOnLane } from "../lib/geometry.js";
import { html, useMemo, useRef } from "../lib/ui.js";
import { ShapeIcon, family, isReply } from "./flights.js";

const FLIGHT_MS = 1100;
const SIZE = 18; // of a message, in the ring's SVG units; CSS translations are percentages of this size
// A link shows at most one message of a kind in each period. Their phases keep two kinds from covering each other.
const TIMING = {
  heartbeat: { period: 1500, phase: 250 },
  entries: { period: 500, phase: 0 },
  vote: { period: 250, phase: 125 },
};

function flight(key, kind, from, to, delay) {
  const position = (progress) => {
    const { x, y } = pointOnLane(from, to, progress);
    return `${(100 * x) / SIZE - 50}%, ${(100 * y) / SIZE - 50}%`;
  };
  const style = { "--from": position(0), "--to": position(1), animation: `fly ${FLIGHT_MS}ms ${delay}ms linear` };
  return html`<div key=${key} style=${style}><${ShapeIcon} kind=${kind} /></div>`;
}

export function LiveFlights({ nodes, messages }) {
  const flights = useRef(new Map()).current;
  const elements = useMemo(() => {
    const now = performance.now();
    const places = placesOf(nodes);
    const isRunning = (name) => nodes.some((node) => node.name === name && node.process !== "down");
    for (const [key, { ends, link }] of flights) {
      if (ends < now || !link.every(isRunning)) flights.delete(key);
    }
    for (const [sender, receiver, kind] of messages.counts) {
      const { period, phase } = TIMING[family(kind)];
      const slot = Math.ceil((now - phase) / period);
      const key = JSON.stringify([sender, receiver, kind, slot]);
      if (flights.has(key) || !isRunning(sender) || !isRunning(receiver)) continue;
      const sent = slot * period + phase + (isReply(kind) ? FLIGHT_MS : 0); // a reply leaves after its request
      const element = flight(key, kind, places.get(sender), places.get(receiver), sent - now);
      flights.set(key, { element, link: [sender, receiver], ends: sent + FLIGHT_MS });
    }
    return [...flights.values()].map(({ element }) => element);
  }, [messages]);
  return html`<div class="flights live" aria-hidden="true">${elements}</div>`;
}
