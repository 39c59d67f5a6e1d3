// Where the Queues view is. The address holds all of it, so that links and the back button work:
// #queues/PREFIX?queue=NAME&kind=KIND&state=STATE&item=ID. Each part is bytes. An empty `state` lists all but the dead.
import { addressOf, readAddress } from "../../lib/address.js";
import { fromHex, toHex } from "../../lib/bytes.js";

export function readPlace(argument) {
  const { prefix, queue, kind = "queue", state = "", item } = readAddress(argument);
  return { prefix, queue, kind, state, item };
}

export const linkTo = ({ prefix = "", queue, kind, state, item }) =>
  addressOf("queues", prefix, { queue, kind: kind === "queue" ? undefined : kind, state: state || undefined, item });

/** Returns the fields with which a request names the queue, and the item if the place has one. */
export const fieldsOf = ({ queue, kind, item }) => ({ queue: toHex(queue), kind, ...(item && { item: toHex(item) }) });

/** Reverses `fieldsOf`. */
export const placeOf = ({ queue, kind, item }) => ({ queue: fromHex(queue), kind, item: item && fromHex(item) });
