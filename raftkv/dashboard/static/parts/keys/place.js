// Where the key browser is. The address holds all of it, so that links and the back button work:
// #keys/PREFIX?search=TEXT&start=KEY&key=KEY. Each part is bytes. An empty `key` opens the form for a new one.
import { fromAddress, toAddress } from "../../lib/bytes.js";

export function readPlace(argument) {
  const [, prefix, query] = argument.match(/^([^?]*)\??(.*)/);
  const fields = new Map(query.split("&").map((pair) => pair.match(/^([^=]*)=?(.*)/).slice(1)));
  const field = (name) => (fields.has(name) ? fromAddress(fields.get(name)) : undefined);
  return { prefix: fromAddress(prefix), search: field("search") ?? "", start: field("start") ?? "", key: field("key") };
}

export function linkTo({ prefix, search, start, key }) {
  const fields = Object.entries({ search: search || undefined, start: start || undefined, key });
  const query = fields.filter(([, bytes]) => bytes !== undefined).map(([name, bytes]) => `${name}=${toAddress(bytes)}`);
  return `#keys/${toAddress(prefix)}${query.length ? "?" : ""}${query.join("&")}`;
}

export const goTo = (place) => location.assign(linkTo(place));
export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);
export const placeOf = (key) => ({ prefix: folderOf(key), key });
