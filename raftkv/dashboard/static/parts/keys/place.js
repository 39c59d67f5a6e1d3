// Where the key browser is. The address holds all of it, so that links and the back button work:
// #keys/PREFIX?search=TEXT&start=KEY&key=KEY. Each part is bytes. An empty `key` opens the form for a new one.
import { addressOf, readAddress } from "../../lib/address.js";

export function readPlace(argument) {
  const { prefix, search = "", start = "", key } = readAddress(argument);
  return { prefix, search, start, key };
}

export const linkTo = ({ prefix, search, start, key }) =>
  addressOf("keys", prefix, { search: search || undefined, start: start || undefined, key });

export const goTo = (place) => location.assign(linkTo(place));
export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);
export const placeOf = (key) => ({ prefix: folderOf(key), key });
