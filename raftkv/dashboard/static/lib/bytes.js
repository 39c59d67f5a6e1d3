// Keys and values as text, and back, without changing a byte. *Bytes* are a string with one character for each byte.

const MULTIBYTE_OR_INVALID =
  /(?:[\xc2-\xdf]|\xe0[\xa0-\xbf]|\xed[\x80-\x9f]|(?:[\xe1-\xec\xee\xef]|\xf0[\x90-\xbf]|[\xf1-\xf3][\x80-\xbf]|\xf4[\x80-\x8f])[\x80-\xbf])[\x80-\xbf]|([\x80-\xff])/g;
const INVALID_BYTE_BASE = 0xdc00; // as in Python, an invalid byte becomes a lone surrogate, which no valid text has
const HIDDEN_IN_KEY = /(?! )[\p{C}\p{Z}]/u;
const HIDDEN_IN_VALUE = /(?![\n\t\u200c\u200d])[\p{C}\p{Zl}\p{Zp}]/u; // the two joiners are part of emoji and of Persian
const ESCAPE = /\\(?:\\|x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4}))/g;

const hexDigits = (code, count = 2) => code.toString(16).padStart(count, "0");
const byteOf = (digits) => String.fromCharCode(parseInt(digits, 16));

export const fromHex = (hex) => hex.replace(/../g, byteOf);
export const toHex = (bytes) => bytes.replace(/[^]/g, (byte) => hexDigits(byte.charCodeAt(0)));
export const toArray = (bytes) => Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));

const fromText = (text) =>
  text
    .toWellFormed()
    .replace(/[^\0-\x7f]+/g, (run) => encodeURIComponent(run).replace(/%(..)/g, (_, digits) => byteOf(digits)));
const toText = (bytes) =>
  bytes.replace(MULTIBYTE_OR_INVALID, (sequence, invalid) =>
    invalid ? String.fromCharCode(INVALID_BYTE_BASE + invalid.charCodeAt(0)) : decodeURIComponent(toAddress(sequence)),
  );

export const toAddress = (bytes) => bytes.replace(/[^\w/.:@~-]/g, (byte) => `%${toHex(byte).toUpperCase()}`);
export const fromAddress = (text) => fromText(text).replace(/%([0-9a-f]{2})/gi, (_, digits) => byteOf(digits));

function escapeCharacter(character) {
  const code = character.codePointAt(0);
  if (character === "\\") return "\\\\";
  if (code < 0x80 || !character.isWellFormed()) return `\\x${hexDigits(code & 0xff)}`;
  return code <= 0xffff ? `\\u${hexDigits(code, 4)}` : toHex(fromText(character)).replace(/../g, "\\x$&");
}

/** A backslash is doubled only where it would otherwise start an escape. */
function escaper(hidden) {
  const pattern = new RegExp(
    String.raw`${hidden.source}|\\(?=\\|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|${hidden.source})`,
    "gu",
  );
  return (bytes) => toText(bytes).replace(pattern, escapeCharacter);
}

export const keyText = escaper(HIDDEN_IN_KEY);
export const escapedText = escaper(HIDDEN_IN_VALUE);

export const ESCAPES_HINT = String.raw`Escapes apply: \xff is one byte, and \\ is one backslash.`;
export const hasEscapes = (text) => text.search(ESCAPE) >= 0;

/** Reverses `keyText` and `escapedText`. */
export const fromEscaped = (text) =>
  fromText(text).replace(ESCAPE, (_, byte, unit) => (byte ? byteOf(byte) : unit ? fromText(byteOf(unit)) : "\\"));

/** Returns `text`, which a text area keeps as it is, and its `form`: "text" or "crlf". Returns null if there is none. */
export function plainText(bytes) {
  if (/[\0-\x08]/.test(bytes)) return null; // spares decoding most binary values
  const text = toText(bytes);
  if (!HIDDEN_IN_VALUE.test(text)) return { text, form: "text" };
  const withLf = text.replaceAll("\r\n", "\n");
  return HIDDEN_IN_VALUE.test(withLf) || /(?<!\r)\n/.test(text) ? null : { text: withLf, form: "crlf" };
}

export const valueText = (bytes) => plainText(bytes) ?? { text: escapedText(bytes), form: "escaped" };

/** Reverses `valueText`. */
export const valueBytes = ({ text, form }) =>
  form === "escaped" ? fromEscaped(text) : fromText(form === "crlf" ? text.replaceAll("\n", "\r\n") : text);
