// Formats JSON by changing only the space between its tokens. `JSON.stringify` would round large numbers, reorder
// numeric names and drop repeated ones.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;
const DEPTH_MAX = 40; // of the indentation, which would otherwise grow quadratically

/** Returns whether the text is a JSON object or array. */
export function isJson(text) {
  try {
    return /^\s*[{[]/.test(text) && Boolean(JSON.parse(text));
  } catch {
    return false;
  }
}

/** `text` must be valid JSON. */
export function formatJson(text) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  const spaced = (token) => {
    if (token === "{" || token === "[") return (depth++, token + newLine());
    if (token === "}" || token === "]") return (depth--, newLine() + token);
    return token === "," ? token + newLine() : token === ":" ? ": " : token;
  };
  return text.match(TOKEN).map(spaced).join("");
}

/** Splits formatted JSON into pairs of a kind and its text. The kind is "name", "string", "literal" or "". */
export function jsonPieces(text) {
  const pieces = text.split(/("[^"\\]*(?:\\.[^"\\]*)*"|[^\s"{}[\],:]+)/);
  const kind = (piece, index) => (piece[0] !== '"' ? "literal" : pieces[index + 1][0] === ":" ? "name" : "string");
  return pieces.map((piece, index) => [index % 2 ? kind(piece, index) : "", piece]);
}
