// Reads the curves of tasks, and keeps them between visits.

import { get } from "./api.js";
import { isOver } from "./parts.js";
import { bestFirst, isCounter } from "./scale.js";

/** @typedef {{ name: string, axis: string, steps: number[], values: (number | null)[], thinned: boolean }} Curve */
/** @typedef {{ task_id: string, curves: Curve[], error: string | null }} TaskCurves */
/** @typedef {{ task_id: string, index: number, status: string, attempt: number, parameters?: Record<string, string> }} Task */
/** @typedef {{ name: string, tasks: Map<string, TaskCurves> }} Metric Only the curves called `name` are sure to have points. */
/** @typedef {{ metrics: Metric[], found: TaskCurves[] }} Curves At most two metrics, and the names and the error of each task. */

/** The time between two reads of an unfinished task's curves. */
const MAX_AGE_MS = 4000;
const MAX_CACHED_READS = 400;
/** `MAX_TASKS` in `src/client/api/results.rs` defines it. */
const TASKS_PER_REQUEST = 32;

/**
 * The last read of each task and key.
 * @type {Map<string, { version: string, at: number, found: TaskCurves }>}
 */
const cache = new Map();

/**
 * Reads the query's `curve` and `curve2`. If no task has the first, it chooses one whose values vary.
 * @type {(rows: Task[], query: Record<string, string | undefined>, signal: AbortSignal) => Promise<Curves>}
 */
export async function readCurves(rows, { curve: wanted, curve2: second }, signal) {
  /** @type {(tasks: Map<string, TaskCurves>) => Curve[]} */
  const curvesOf = (tasks) => [...tasks.values()].flatMap(({ curves }) => curves);
  let tasks = await readByKey(rows, wanted, signal);
  const isKnown = curvesOf(tasks).some(({ name }) => name === wanted);
  // The choice of another curve needs the values of all.
  if (wanted !== undefined && !isKnown) tasks = await readByKey(rows, undefined, signal);
  const all = curvesOf(tasks);
  const varying = all.filter(({ name, values }) => !isCounter(name) && new Set(values).size > 1);
  const name = isKnown ? wanted : (bestFirst(varying)[0] ?? all[0])?.name;
  const metrics = name === undefined ? [] : [{ name, tasks }];
  if (second !== undefined && second !== name && all.some((it) => it.name === second)) metrics.push({ name: second, tasks: await readByKey(rows, second, signal) });
  return { metrics, found: [...tasks.values(), ...(metrics[1]?.tasks.values() ?? [])] };
}

/**
 * Returns the curves of those `rows` that have started, by task ID. With a `key`, only the curves of that name have points.
 * A failed read becomes the error of its tasks, which keep their last curves.
 * @type {(rows: Task[], key: string | undefined, signal: AbortSignal) => Promise<Map<string, TaskCurves>>}
 */
export async function readByKey(rows, key, signal) {
  if (cache.size > MAX_CACHED_READS) cache.clear();
  const started = rows.filter((task) => task.attempt > 0);
  const idOf = (/** @type {Task} */ task) => JSON.stringify([task.task_id, key]);
  const version = (/** @type {Task} */ task) => `${task.attempt} ${task.status}`;
  const reads = new Map(started.map((task) => [task, cache.get(idOf(task))]));
  const due = started.filter((task) => {
    const cached = reads.get(task);
    if (cached?.version !== version(task)) return true;
    return (!isOver(task.status) || cached.found.error) && performance.now() - cached.at >= MAX_AGE_MS;
  });
  await Promise.all(batches(due).map(async ([job, own]) => {
    const at = performance.now();
    const query = new URLSearchParams({ tasks: own.map((task) => task.index).join(), ...(key !== undefined && { key }) });
    /** @type {TaskCurves[]} */
    const all = await get(`v1/jobs/${job}/curves?${query}`, signal).catch((error) => {
      signal.throwIfAborted();
      return own.map((task) => ({ task_id: task.task_id, curves: reads.get(task)?.found.curves ?? [], error: `cannot read the curves: ${error.message}` }));
    });
    for (const task of own) {
      const found = all.find(({ task_id: id }) => id === task.task_id);
      if (!found) continue;
      const read = { version: version(task), at, found };
      reads.set(task, read);
      cache.set(idOf(task), read);
    }
  }));
  return new Map([...reads].flatMap(([task, read]) => (read ? [[task.task_id, read.found]] : [])));
}

/**
 * Returns the job and the tasks of each request.
 * @type {(tasks: Task[]) => [string, Task[]][]}
 */
function batches(tasks) {
  /** @type {[string, Task[]][]} */
  const all = [];
  for (const task of tasks) {
    const [job] = task.task_id.split(".");
    const open = all.find(([id, own]) => id === job && own.length < TASKS_PER_REQUEST);
    if (open) open[1].push(task);
    else all.push([job, [task]]);
  }
  return all;
}
