// The plot that overlays one curve of several tasks.

import { get } from "./api.js";
import { h } from "./dom.js";
import { many } from "./format.js";
import { isOver } from "./parts.js";
import { bestFirst, isCounter, numericScale, rounded } from "./scale.js";

/** @typedef {{ name: string, axis: string, steps: number[], values: (number | null)[], thinned: boolean }} Curve */
/** @typedef {{ task_id: string, curves: Curve[], error: string | null }} TaskCurves */
/** @typedef {{ task_id: string, index: number, status: string, attempt: number, parameters?: Record<string, string> }} Task */
/** @typedef {{ name: string | undefined, tasks: Map<string, TaskCurves> }} Curves Only the curves called `name` are sure to have points. */
/** @typedef {import("./results.js").Link} Link */

const SIZE = 1000;
/** The time between two reads of an unfinished task's curves. */
const MAX_AGE_MS = 4000;
const MAX_CACHED_TASKS = 200;

/**
 * The last read of each task. `key` is the only name with points, if the read asked for one.
 * @type {Map<string, { version: string, at: number, key: string | undefined, found: TaskCurves }>}
 */
const cache = new Map();
/** @type {string | null} The task whose legend entry has the pointer or the focus. */
let highlighted = null;

/**
 * Reads the curves of up to 32 tasks that have started. Without a `wanted` name that they have, it chooses one whose values vary.
 * @type {(rows: Task[], wanted: string | undefined, signal: AbortSignal) => Promise<Curves>}
 */
export async function readCurves(rows, wanted, signal) {
  const started = rows.filter((task) => task.attempt > 0);
  if (cache.size > MAX_CACHED_TASKS) cache.clear();
  const known = () => started.flatMap((task) => cache.get(task.task_id)?.found ?? []);
  const choose = () => {
    const all = known().flatMap(({ curves }) => curves);
    const varying = all.filter(({ name, values }) => !isCounter(name) && new Set(values).size > 1);
    return (all.find(({ name }) => name === wanted) ?? bestFirst(varying)[0] ?? all[0])?.name;
  };
  // Only a name from the address limits the read, because the choice of another needs all values.
  await update(started, wanted, signal);
  const name = choose();
  if (wanted !== undefined && name !== undefined && name !== wanted) await update(started, name, signal);
  return { name, tasks: new Map(known().map((it) => [it.task_id, it])) };
}

/**
 * Reads what the cache lacks. A failed read becomes the error of its tasks, which keep their last curves.
 * @type {(tasks: Task[], key: string | undefined, signal: AbortSignal) => Promise<void>}
 */
async function update(tasks, key, signal) {
  const version = (/** @type {Task} */ task) => `${task.attempt} ${task.status}`;
  const jobOf = (/** @type {Task} */ task) => task.task_id.split(".")[0];
  const due = tasks.filter((task) => {
    const cached = cache.get(task.task_id);
    if (cached?.version !== version(task) || (cached.key ?? key) !== key) return true;
    return (!isOver(task.status) || cached.found.error) && performance.now() - cached.at >= MAX_AGE_MS;
  });
  await Promise.all([...new Set(due.map(jobOf))].map(async (job) => {
    const [own, at] = [due.filter((task) => jobOf(task) === job), performance.now()];
    const query = new URLSearchParams({ tasks: own.map((task) => task.index).join(), ...(key !== undefined && { key }) });
    /** @type {TaskCurves[]} */
    const all = await get(`v1/jobs/${job}/curves?${query}`, signal).catch((error) => {
      signal.throwIfAborted();
      return own.map(({ task_id }) => ({ task_id, curves: cache.get(task_id)?.found.curves ?? [], error: `cannot read the curves: ${error.message}` }));
    });
    all.forEach((found, index) => cache.set(found.task_id, { version: version(own[index]), at, key, found }));
  }));
}

/**
 * Draws the chosen curve of each of `rows`, or nothing if they have no curves.
 * @param {(Task & { label: string, href: string })[]} rows
 * @param {Curves} curves
 * @param {Link} link
 * @param {boolean} isPage Whether the table has other rows on other pages.
 */
export function curvesFigure(rows, { name, tasks }, link, isPage) {
  const all = [...tasks.values()];
  const problems = [...new Set(all.flatMap(({ error }) => error ?? []))].map((error) =>
    h("p.under", {}, `Task ${rows.filter((task) => tasks.get(task.task_id)?.error === error).map((task) => task.label).join(", ")}: ${error}`));
  if (name === undefined) return problems;
  const named = all.flatMap(({ curves }) => curves.filter((curve) => curve.name === name));
  const axis = named.reduce((best, next) => (next.steps.length > best.steps.length ? next : best)).axis;
  const lines = [...rows].sort((a, b) => a.task_id.localeCompare(b.task_id, "en", { numeric: true })).flatMap((task, at) => {
    const curve = tasks.get(task.task_id)?.curves.find((it) => it.name === name && it.axis === axis && it.steps.length > 0);
    // The golden angle keeps neighbouring hues apart.
    return curve ? [{ task, curve, style: { "--hue": String((163 + 137.5 * at) % 360) } }] : [];
  });
  const names = [...new Set(all.flatMap(({ curves }) => curves.map((curve) => curve.name)))].sort();
  const varied = Object.keys(rows[0].parameters ?? {}).filter((key) => new Set(rows.map((task) => task.parameters?.[key])).size > 1);
  const last = rounded(lines.map(({ curve }) => String(curve.values.at(-1) ?? "not finite")));
  const [picture, isLogarithmic] = plot(lines, `${name} against ${axis}`);
  /** @type {(task: string | null) => void} */
  const highlight = (task) => {
    highlighted = task;
    for (const path of document.querySelectorAll(".curves path")) path.toggleAttribute("data-dimmed", task !== null && path.getAttribute("data-task") !== task);
  };
  return h("figure.curves", { key: "curves" },
    h("div.choices", {}, h("label", {}, "Curve ",
      h("select", { name: "curve", value: name, onchange: (/** @type {{ target: HTMLSelectElement }} */ event) => (location.hash = link({ curve: event.target.value })) },
        names.map((it) => h("option", { key: it, value: it }, it))), ` against ${axis}`)),
    picture,
    h("div.tasks", {}, lines.map(({ task, style }, at) => {
      const [enter, leave] = [() => highlight(task.task_id), () => highlight(null)];
      return h("a", { key: task.task_id, href: task.href, style, onpointerenter: enter, onfocus: enter, onpointerleave: leave, onblur: leave, onclick: leave },
        `Task ${task.label} `, h("span.quiet", {}, varied.map((key) => `${key}=${task.parameters?.[key] ?? "–"} `)), h("b", {}, last[at]));
    })),
    h("figcaption.under", {},
      isPage && "The plot has the tasks on this page of the table. ",
      lines.length < rows.length && `${many(rows.length - lines.length, "task")} without this curve. `,
      isLogarithmic && `Logarithmic scale for ${name}. `,
      lines.some(({ curve }) => curve.values.includes(null)) && "Values such as NaN leave gaps. ",
      lines.some(({ curve }) => curve.thinned) && "Long curves are thinned, and keep their lowest and highest values."),
    problems);
}

/**
 * Returns the plot, and whether its values have a logarithmic scale.
 * @param {{ task: Task, curve: Curve, style: Record<string, string> }[]} lines
 * @param {string} label
 * @returns {[Element | null, boolean]}
 */
function plot(lines, label) {
  const values = lines.flatMap(({ curve }) => curve.values.filter((value) => value !== null));
  if (values.length === 0) return [null, false];
  const [across, up] = [numericScale(lines.flatMap(({ curve }) => curve.steps), false), numericScale(values)];
  /** @type {(position: number) => number} */
  const inset = (position) => 0.03 + 0.94 * position;
  /** @type {(curve: Curve) => string} */
  const path = (curve) => curve.values.map((value, at) => {
    if (value === null) return "";
    const point = `${(SIZE * inset(across.position(curve.steps[at]))).toFixed(1)} ${(SIZE * (1 - inset(up.position(value)))).toFixed(1)}`;
    // A segment of length 0 makes a single point visible.
    return (curve.values[at - 1] ?? null) === null ? `M${point}h0` : `L${point}`;
  }).join("");
  const picture = h("div.scatter", { role: "img", "aria-label": label, style: { "--label": `${Math.max(...up.ticks.map(([, text]) => text.length + 1))}ch` } },
    up.ticks.map(([position, text]) => h("div.y", { style: { bottom: `${100 * inset(position)}%` } }, h("span", {}, text))),
    across.ticks.map(([position, text]) => h("span.x", { style: { left: `${100 * inset(position)}%` } }, text)),
    h("svg", { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none" }, lines.map(({ task, curve, style }) =>
      h("path", { key: task.task_id, d: path(curve), style, "data-task": task.task_id, "data-dimmed": highlighted !== null && highlighted !== task.task_id }))));
  return [picture, up.isLogarithmic ?? false];
}
