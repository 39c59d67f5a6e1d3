// The address of a view that lists names by prefix: #VIEW/PREFIX?FIELD=VALUE&FIELD=VALUE. Each part is bytes.
import { fromAddress, toAddress } from "./bytes.js";

/** Returns the prefix and the fields in `argument`, which is the address after "#VIEW/". */
export function readAddress(argument) {
  const [, prefix, query] = argument.match(/^([^?]*)\??(.*)/);
  const fields = query.split("&").map((pair) => pair.match(/^([^=]*)=?(.*)/).slice(1));
  return {
    ...Object.fromEntries(fields.map(([name, text]) => [name, fromAddress(text)])),
    prefix: fromAddress(prefix),
  };
}

/** Leaves out the fields that are undefined. */
export function addressOf(view, prefix, fields) {
  const given = Object.entries(fields).filter(([, bytes]) => bytes !== undefined);
  const query = given.map(([name, bytes]) => `${name}=${toAddress(bytes)}`).join("&");
  return `#${view}/${toAddress(prefix)}${query && "?"}${query}`;
}
