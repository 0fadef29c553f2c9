// Asking the controller that served this page. Paths are relative, so that it also works below a proxy's path.

import { question } from "./dialog.js";
import { setClock } from "./format.js";

const TOKEN = "drigs-token";
const PATIENCE = 15_000;
/** The key that `drigs dashboard` requires instead of a token. It is valid until that command exits, and all tabs share it. */
const KEY = "drigs-dashboard-key";

/** Moves the key from the address that `drigs dashboard` opened to this origin's storage. */
function takeKey() {
  const key = /^#key=(\w+)$/.exec(location.hash)?.[1];
  if (!key) return;
  localStorage.setItem(KEY, key);
  history.replaceState(null, "", "#/");
}
takeKey();
addEventListener("hashchange", takeKey);

// Browsers open six connections to one place, and may keep a page that was left, for "back", together with its streams.
let presence = new AbortController();
addEventListener("pagehide", () => presence.abort());
addEventListener("pageshow", () => {
  if (presence.signal.aborted) presence = new AbortController();
});

/** The controller's "no", in its own words. */
export class Refusal extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

/** The answer's JSON. */
export async function get(path, signal) {
  return (await ask(path, { signal, patience: PATIENCE })).json();
}

/**
 * Like `get`, but returns null if the controller rejects the request.
 * @type {(path: string, signal: AbortSignal) => Promise<any>}
 */
export const getOptional = (path, signal) => get(path, signal).catch((error) => (error.status < 500 ? null : Promise.reject(error)));

/** One page of a list, and the cursor of the next where there is one. */
export async function getPage(path, signal) {
  const response = await ask(path, { signal, patience: PATIENCE });
  return { items: await response.json(), next: response.headers.get("X-Next-Cursor") };
}

export async function post(path) {
  return (await ask(path, { method: "POST", patience: PATIENCE })).json();
}

/**
 * An answer, all of which comes within `patience` milliseconds, where that is given: streams go on for long.
 * Where a token is missing or wrong, the reader is asked for one.
 */
export async function ask(path, { headers = {}, signal, patience, ...options } = {}) {
  for (;;) {
    const token = sessionStorage.getItem(TOKEN);
    const key = localStorage.getItem(KEY);
    const credentials = { ...(token && { Authorization: `Bearer ${token}` }), ...(key && { [KEY]: key }) };
    const ends = AbortSignal.any([presence.signal, signal, patience && AbortSignal.timeout(patience)].filter(Boolean));
    const response = await fetch(path, { cache: "no-cache", headers: { ...headers, ...credentials }, signal: ends, ...options });
    setClock(Date.parse(response.headers.get("Date")));
    if (response.ok) return response;
    if (response.status !== 401) throw await refusal(response);
    await signIn(token);
  }
}

async function refusal(response) {
  const problem = await response.json().catch(() => ({}));
  return new Refusal(response.status, problem.detail ?? problem.title ?? `The controller returned HTTP ${response.status}.`);
}

let signingIn = null;

/** All requests that were refused wait for the same answer. */
async function signIn(refused) {
  if (sessionStorage.getItem(TOKEN) !== refused) return;
  signingIn ??= askForToken(refused).finally(() => (signingIn = null));
  await signingIn;
}

/** Tries it with one request: a controller does not listen for long to whoever shows it many wrong ones. */
async function askForToken(wrong) {
  const invalid = "Invalid token. Check it for typos, or ask your administrator for a new one.";
  let text = wrong ? invalid : "Enter your access token, your “drigs login” line or the cluster secret. It is kept until you close this tab.";
  for (;;) {
    const field = { label: "Token or login line", type: "password" };
    const { token, problem } = parseCredential(await question({ title: "Sign in", text, field, yes: "Sign in", mustAnswer: true }));
    text = problem ?? invalid;
    if (!token) continue;
    const { status } = await fetch("v1/status", { headers: { Authorization: `Bearer ${token}` } });
    if (status !== 401) return sessionStorage.setItem(TOKEN, token);
  }
}

/** Returns the `token` in a pasted token or login line, or the `problem` with it. `src/client/rpc/join.rs` defines the line. */
function parseCredential(text) {
  const CHECKSUM_BYTES = 4;
  const encoded = /drigs1_([\w-]*)/.exec(text.replace(/\s/g, ""))?.[1];
  if (encoded === undefined) return { token: text.trim() };
  try {
    const line = JSON.parse(atob(encoded.replaceAll("-", "+").replaceAll("_", "/")).slice(0, -CHECKSUM_BYTES));
    return line.for === "user" ? { token: line.token } : { problem: "This line joins a machine. Ask your administrator for a “drigs login” line." };
  } catch {
    return { problem: "This login line is truncated or damaged. Copy the whole line." };
  }
}

/** The `{ type, data }` of each server-sent event, as it comes. `EventSource` can not send a token, so this reads the body. */
export async function* events(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      const whole = (text + value).split("\n\n");
      text = whole.pop();
      // An event without a name or data only keeps the connection. `end` has a name, but no data.
      yield* whole.map(parse).filter(({ type, data }) => type !== "message" || data !== undefined);
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

function parse(event) {
  const { event: [type] = ["message"], data } = Object.groupBy(event.split("\n"), (line) => line.split(":", 1)[0]);
  const value = (line) => line.replace(/^\w+: ?/, "");
  return { type: value(type), data: data?.map(value).join("\n") };
}
