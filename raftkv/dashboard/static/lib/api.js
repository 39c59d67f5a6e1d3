// Talks to the process that serves this page.
import { useEffect, useListener, useRef, useState } from "./ui.js";

const RETRY_MS = 1000;
const PATH_LENGTH_MAX = 61_000; // the server accepts 64 KiB of headers, and keys are sent in hex
const REFRESH_PAUSE_MIN_MS = 300;
const REFRESH_PAUSE_MAX_MS = 5000; // the pause grows to this while changes keep coming
const REFRESH_PAUSE_FACTOR = 20; // so that refreshing takes about 5% of a node's time in the long run
const REFRESH_CREDIT_MS = 60_000; // pauses may be owed up to this much, so that occasional changes show at once
const NOTHING = {};
const SERVER_GONE_MESSAGE = "The command that serves this page does not answer. Has it exited?";

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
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
  if (path.length > PATH_LENGTH_MAX) throw new Error("The page cannot open keys of more than 30 kB. Use raftkv get.");
  const headers = { authorization: `Bearer ${localStorage.token}` };
  const response = await fetch(`api/${path}`, { ...options, headers }).catch(() => null);
  if (!response) throw new Error(SERVER_GONE_MESSAGE);
  if (response.ok) return response;
  const answer = await response.json().catch(() => ({ error: response.statusText }));
  throw new Error(answer.error);
}

export const get = async (path, query = {}, signal = null) =>
  (await request(`${path}?${new URLSearchParams(query)}`, { signal })).json();
export const post = async (path, body) => (await request(path, { method: "POST", body: JSON.stringify(body) })).json();

export const download = async (path, name) => saveFile(await (await request(path)).blob(), name);

export function saveFile(blob, name) {
  const href = URL.createObjectURL(blob);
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
 * After a change of `path`, the old fields remain until the first update. The field `path` says whose they are.
 * A hidden tab closes its streams, because they cost the nodes CPU time and a browser allows only six connections.
 */
export function useStream(path) {
  const [state, setState] = useState({});
  const [hidden, setHidden] = useState(document.hidden);
  useListener(document, "visibilitychange", () => setHidden(document.hidden));
  useEffect(() => {
    if (hidden) return;
    const stop = new AbortController();
    const merge = (update) =>
      stop.signal.aborted || setState((old) => ({ ...(old.path === path && old), path, error: "", ...update }));
    (async () => {
      while (!stop.signal.aborted) {
        await readLines(path, stop.signal, merge).catch((error) => merge({ error: error.message }));
        await sleep(RETRY_MS);
      }
    })();
    return () => stop.abort();
  }, [path, hidden]);
  return state;
}

/**
 * Returns the response to a GET request, which is empty until it arrives or if `path` is null. The field `error` is set
 * while the request fails. It is repeated at once when `now` changes, and after a pause when `soon` changes.
 */
export function useFetched(path, query, { now, soon } = {}) {
  const id = `${path}?${new URLSearchParams(query)}`;
  const [state, setState] = useState({});
  const refresh = useRef({}).current;
  useEffect(() => {
    refresh.isWanted = true;
    refresh.wake?.();
  }, [soon]);
  useEffect(() => {
    if (!path) return;
    let pause = REFRESH_PAUSE_MIN_MS;
    let paidAt = 0; // when the pauses for all earlier requests would be over
    const stop = new AbortController();
    (async () => {
      while (!stop.signal.aborted) {
        refresh.isWanted = false;
        const startedAt = performance.now();
        const response = await get(path, query, stop.signal).catch((error) => ({ error: error.message }));
        if (stop.signal.aborted) return;
        setState((old) => ({ id, response: { ...(response.error && old.id === id && old.response), ...response } }));
        const endedAt = performance.now();
        paidAt = Math.max(paidAt, endedAt) + REFRESH_PAUSE_FACTOR * (endedAt - startedAt);
        await sleep(response.error ? RETRY_MS : Math.max(pause, paidAt - endedAt - REFRESH_CREDIT_MS));
        pause = refresh.isWanted ? Math.min(2 * pause, REFRESH_PAUSE_MAX_MS) : REFRESH_PAUSE_MIN_MS;
        if (!stop.signal.aborted && !refresh.isWanted && !response.error) {
          await new Promise((wake) => (refresh.wake = wake));
        }
      }
    })();
    return () => stop.abort();
  }, [id, now]);
  return state.id === id ? state.response : NOTHING;
}

/** Returns `run`, which calls an async function, and whether the last call `isBusy` or has failed with an `error`. */
export function useAction(action) {
  const [state, setState] = useState({});
  const run = async () => {
    setState({ isBusy: true });
    setState(
      await action().then(
        () => ({}),
        (error) => ({ error: error.message }),
      ),
    );
  };
  return { ...state, run };
}
