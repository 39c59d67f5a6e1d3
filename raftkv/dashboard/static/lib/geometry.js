// Where nodes and links lie in the drawing of the ring.
const WIDTH = 560;
export const VIEW_BOX = `0 0 ${WIDTH} 470`;
export const NODE_RADIUS = 47;
const CENTRE = { x: WIDTH / 2, y: 240 };
const LANE = 5; // each direction of a link has a lane, this far from the middle

/** The centre of each node by name, and its `scale`, which shrinks when there are many. */
export function placesOf(nodes) {
  const count = nodes.length;
  const scale = Math.min(1, 6 / count);
  const lowest = count % 2 ? Math.cos(Math.PI / count) : 1; // with an odd count, no node is at the very bottom
  const height = 320 / (1 + lowest);
  const place = (index) => ({
    x: CENTRE.x + 205 * Math.sin((2 * Math.PI * index) / count),
    y: 76 + height * (1 - Math.cos((2 * Math.PI * index) / count)),
  });
  return new Map(nodes.map((node, index) => [node.name, { ...(count > 1 ? place(index) : CENTRE), scale }]));
}

/** The point that a message has reached after `progress` (0 to 1) of its way from rim to rim, and its direction. */
export function pointOnLane(from, to, progress, lane = LANE) {
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const [dx, dy] = [(to.x - from.x) / length, (to.y - from.y) / length];
  const rim = (NODE_RADIUS + 7) * from.scale;
  const way = rim + (length - 2 * rim) * progress;
  const angle = (Math.atan2(dy, dx) * 180) / Math.PI;
  return { x: from.x + dx * way - dy * lane, y: from.y + dy * way + dx * lane, angle };
}
