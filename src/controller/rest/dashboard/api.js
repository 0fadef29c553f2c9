// Asking the controller that served this page. Paths are relative, so that it also works below a proxy's path.
//
// All tabs of a browser share six connections to one controller, so no request may stay open to wait for news.

import { setClock } from "./format.js";
import { checkSession, credentials, endSession } from "./session.js";

const PATIENCE = 15_000;

/** The controller's "no", in its own words. */
export class Refusal extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

/** Whether the same request would fail again. */
export const isPermanent = (error) => error.status < 500 && error.status !== 429;

/** A failed request as a sentence. */
export function describe(error) {
  if (!(error instanceof Refusal)) return "The controller did not answer.";
  return error.message.replace(/^[a-z]/, (letter) => letter.toUpperCase()).replace(/\.?$/, ".");
}

/** The answer's JSON. */
export async function get(path, signal) {
  return (await ask(path, { signal, patience: PATIENCE })).json();
}

/**
 * Like `get`, but returns null if the controller rejects the request.
 * @type {(path: string, signal: AbortSignal) => Promise<any>}
 */
export const getOptional = (path, signal) => get(path, signal).catch((error) => (isPermanent(error) ? null : Promise.reject(error)));

/** One page of a list, and the cursor of the next where there is one. */
export async function getPage(path, signal) {
  const response = await ask(path, { signal, patience: PATIENCE });
  return { items: await response.json(), next: response.headers.get("X-Next-Cursor") };
}

/** Up to `limit` jobs, and the cursor of older ones. A filtered page can be short although more jobs match, so this reads on. */
export async function getJobs({ limit, cursor, ...filter }, signal) {
  const jobs = [];
  let next = cursor;
  do {
    const page = await getPage(`v1/jobs?${new URLSearchParams({ spec: false, ...filter, limit: limit - jobs.length, ...(next && { cursor: next }) })}`, signal);
    jobs.push(...page.items);
    next = page.next;
  } while (next && jobs.length < limit);
  return { jobs, next };
}

export async function post(path, options = {}) {
  return (await ask(path, { method: "POST", patience: PATIENCE, ...options })).json();
}

/** An answer, all of which comes within `patience` milliseconds, where that is given. The browser's cache keeps none of it. */
export async function ask(path, { headers = {}, signal, patience, ...options } = {}) {
  await checkSession();
  const ends = AbortSignal.any([signal, patience && AbortSignal.timeout(patience)].filter(Boolean));
  const response = await fetch(path, { cache: "no-store", headers: { ...headers, ...credentials }, signal: ends, ...options });
  setClock(Date.parse(response.headers.get("Date")));
  if (response.ok) return response;
  if (response.status === 401) await endSession();
  const problem = await response.json().catch(() => ({}));
  throw new Refusal(response.status, problem.detail ?? problem.title ?? `The controller returned HTTP ${response.status}.`);
}
