// Talks to the process that serves this page.
import { useEffect, useListener, useState } from "./ui.js";

const RETRY_MS = 1000;
const SERVER_GONE_MESSAGE = "The command that serves this page does not answer. Has it ended?";

const tokenInAddress = () => new URLSearchParams(location.hash.slice(1)).get("token");

/** Moves the token out of the address, where a screenshot would show it, and asks what kind of page this is. */
export async function greet() {
  addEventListener("hashchange", () => tokenInAddress() && location.reload());
  if (tokenInAddress()) {
    localStorage.token = tokenInAddress();
    history.replaceState(null, "", location.pathname);
  }
  const hello = await get("hello");
  localStorage.token = hello.token;
  return hello;
}

async function request(path, options = {}) {
  const headers = { authorization: `Bearer ${localStorage.token}` };
  const response = await fetch(`api/${path}`, { ...options, headers }).catch(() => null);
  if (!response) throw new Error(SERVER_GONE_MESSAGE);
  if (response.ok) return response;
  const answer = await response.json().catch(() => ({ error: response.statusText }));
  throw new Error(answer.error);
}

export const get = async (path, query = {}) => (await request(`${path}?${new URLSearchParams(query)}`)).json();
export const post = async (path, body) => (await request(path, { method: "POST", body: JSON.stringify(body) })).json();

export async function download(path, name) {
  const href = URL.createObjectURL(await (await request(path)).blob());
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** Calls `onUpdate` for each line of JSON, until the stream ends. Unlike `EventSource`, this can send the token. */
async function readLines(path, signal, onUpdate) {
  const reader = (await request(path, { signal })).body.pipeThrough(new TextDecoderStream()).getReader();
  let partialLine = "";
  for (;;) {
    const { value, done } = await reader.read().catch(() => ({ done: true }));
    if (done) return;
    const lines = (partialLine + value).split("\n");
    partialLine = lines.pop();
    for (const line of lines) onUpdate(JSON.parse(line));
  }
}

/**
 * Returns the updates of a stream, merged into one object. The field `error` is set while the stream is broken.
 * A hidden tab closes its streams, because they cost the nodes CPU time and a browser allows only six connections.
 */
export function useStream(path) {
  const [state, setState] = useState({});
  const [hidden, setHidden] = useState(document.hidden);
  useListener(document, "visibilitychange", () => setHidden(document.hidden));
  useEffect(() => {
    if (hidden) return;
    const stop = new AbortController();
    const merge = (update) => stop.signal.aborted || setState((old) => ({ ...old, error: "", ...update }));
    (async () => {
      while (!stop.signal.aborted) {
        await readLines(path, stop.signal, merge).catch((error) => merge({ error: error.message }));
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
    })();
    return () => stop.abort();
  }, [path, hidden]);
  return state;
}
