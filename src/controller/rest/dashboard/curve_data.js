// Reads curves and what the controller computes from them, and keeps both between visits.

import { get, isPermanent } from "./api.js";
import { isOver } from "./parts.js";
import { bestFirst, isCounter } from "./scale.js";

/** @typedef {import("./results.js").Task} Task */
/** @typedef {import("./results.js").Query} Query */
/** @typedef {{ steps: number[], values: (number | null)[], origins?: number[] }} Points A null is a value that is not finite. */
/** @typedef {Points & { name: string, tag?: string, axis: string, axes?: string[], thinned?: boolean, abandoned?: Points, smoothed?: (number | null)[] }} Curve */
/** @typedef {{ task_id: string, curves: Curve[], attempts?: string[], error: string | null }} TaskCurves */
/** @typedef {{ std: (number | null)[], count: number[], tasks: number }} Spread `count` says how many of the `tasks` have a value at each step. */
/** @typedef {Curve & { row: string, attempts?: string[], spread?: Spread }} Line The curve of a row of the table: a task, or the mean of a group. */
/** @typedef {{ key: string, lines: Line[] }} Metric */
/** @typedef {{ metrics: Metric[], listed: Curve[], problems: string[] }} Curves At most two metrics, and all curves that could be chosen. */
/** @typedef {(key: string) => Promise<{ lines: Line[], listed: Curve[], problems: string[] }>} Reader */

/** The time between two equal reads, if the answer may still change, and otherwise. `drigs update` can change a finished task's results. */
const MIN_AGE_MS = 4000;
const MAX_AGE_MS = 60_000;
/** A slow read is repeated only after this multiple of its duration. */
const BACKOFF = 4;
const MAX_CACHED_READS = 100;
/** No curve has this name, so all are listed without points. */
const NO_CURVE = "";

/** @type {Map<string, { version: string, at: number, took: number, data?: any, error?: string }>} The last read of each path. */
const cache = new Map();

/**
 * Reads an answer that depends only on `tasks`. After a failure that may pass, it returns the last data beside the error.
 * @type {(path: string, parameters: Query, tasks: Task[], signal: AbortSignal) => Promise<{ data?: any, error?: string }>}
 */
export async function readCached(path, parameters, tasks, signal) {
  const url = `${path}?${new URLSearchParams(Object.entries(parameters).flatMap(([name, value]) => (value === undefined ? [] : [[name, value]])))}`;
  const version = JSON.stringify(tasks.map(({ attempt, status, results }) => [attempt, status, isOver(status) && results]));
  const [last, start] = [cache.get(url), performance.now()];
  if (last) {
    const isFinal = tasks.every((task) => isOver(task.status)) && [last, last.data].flat().every((it) => !it?.error && !it?.warnings?.length);
    const age = last.version !== version ? 0 : isFinal ? MAX_AGE_MS : MIN_AGE_MS;
    if (start - last.at < Math.max(age, BACKOFF * last.took)) return last;
  }
  const read = await get(url, signal).then((data) => ({ data }), (error) => {
    signal.throwIfAborted();
    return { data: isPermanent(error) ? undefined : last?.data, error: error.message };
  });
  if (cache.size > MAX_CACHED_READS) cache.clear();
  cache.set(url, { ...read, version, at: start, took: performance.now() - start });
  return read;
}

/**
 * Reads the query's `curve` and `curve2`. Without the first, it chooses one.
 * @type {(read: Reader, query: Query) => Promise<Curves>}
 */
export async function readCurves(read, { curve, curve2 }) {
  const index = await read(NO_CURVE);
  const first = curve ?? (bestFirst(index.listed.filter(({ name }) => !isCounter(name)))[0] ?? index.listed[0])?.name;
  const keys = first === undefined ? [] : [...new Set([first, curve2 ?? first])];
  const all = await Promise.all(keys.map(async (key) => ({ key, ...await read(key) })));
  const reads = [index, ...all];
  return { metrics: all, listed: reads.flatMap(({ listed }) => listed), problems: [...new Set(reads.flatMap(({ problems }) => problems))] };
}

/**
 * Returns the reader of the curves of up to 32 tasks.
 * @type {(tasks: Task[], query: Query, signal: AbortSignal) => Reader}
 */
export const taskReader = (tasks, query, signal) => async (key) => {
  // Finished tasks have a request of their own, which is rarely repeated.
  const batchOf = (/** @type {Task} */ task) => `${jobOf(task)} ${isOver(task.status)}`;
  const started = tasks.filter((task) => task.attempt > 0);
  /** @type {TaskCurves[]} */
  const found = (await Promise.all([...new Set(started.map(batchOf))].map(async (batch) => {
    const own = started.filter((task) => batchOf(task) === batch).sort((a, b) => a.index - b.index);
    const parameters = { tasks: own.map((task) => task.index).join(), key, ...(key !== NO_CURVE && viewOf(query)) };
    const { data, error } = await readCached(`v1/jobs/${jobOf(own[0])}/curves`, parameters, own, signal);
    const answers = data ?? own.map(({ task_id }) => ({ task_id, curves: [] }));
    return error ? answers.map((/** @type {TaskCurves} */ it) => ({ ...it, error: `cannot read the curves: ${error}` })) : answers;
  }))).flat();
  const errors = [...new Set(found.flatMap(({ error }) => error ?? []))];
  return {
    lines: found.flatMap(({ task_id: row, attempts, curves }) => curves.filter((it) => it.steps.length > 0 || it.abandoned).map((it) => ({ ...it, row, attempts }))),
    listed: found.flatMap(({ curves }) => curves),
    problems: errors.map((error) => `Task ${found.filter((it) => it.error === error).map((it) => it.task_id).join(", ")}: ${error}`),
  };
};

/**
 * Returns the reader of the mean curves of `targets`, whose tasks are `tasks`. `list` supplies the names and axes to choose from.
 * @type {(targets: string, tasks: Task[], list: Reader, query: Query, signal: AbortSignal) => Reader}
 */
export const meanReader = (targets, tasks, list, query, signal) => async (key) => {
  const index = await list(key);
  if (key === NO_CURVE) return index;
  const { data, error } = await readCached("v1/curves", { jobs: targets, key, group_by: query.group, ...viewOf(query) }, tasks, signal);
  /** @type {{ groups: (Omit<Spread, "tasks"> & { parameters: Record<string, string | null>, tasks: string[], axis: string, steps: number[], mean: (number | null)[] })[], warnings: string[] }} */
  const { groups, warnings } = data ?? { groups: [], warnings: [] };
  const lines = groups.map(({ parameters, tasks: ids, axis, steps, mean, std, count }) => ({ row: groupId(parameters), name: key, axis, steps, values: mean, spread: { std, count, tasks: ids.length } }));
  return { lines, listed: index.listed, problems: [...warnings, ...(error ? [`Cannot read the mean of ${key}: ${error}`] : [])] };
};

/** Identifies a group in the page's address. The result has no comma. */
export const groupId = (/** @type {Record<string, string | null>} */ parameters) =>
  `group ${new URLSearchParams(Object.entries(parameters).flatMap(([name, value]) => (value === null ? [] : [[name, value]])).sort())}`;

export const jobOf = (/** @type {Task} */ task) => task.task_id.split(".")[0];

/** Returns the query's width of the smoothing window, as a share of a curve's points, if it is valid. */
export const smoothingOf = (/** @type {Query} */ { smooth }) => (Number(smooth) > 0 && Number(smooth) <= 1 ? String(Number(smooth)) : undefined);

const viewOf = (/** @type {Query} */ query) => ({ axis: query.axis, smooth: smoothingOf(query) });
