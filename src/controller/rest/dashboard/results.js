// The job page's section that compares the parameters and results of a job's tasks.

import { get } from "./api.js";
import { h } from "./dom.js";
import { capital, count, duration, many, moment, now, words } from "./format.js";
import { badge, isOver, place, rowLink, section } from "./parts.js";

/** @typedef {{ job_id: string, status: string, submitted_at: string, completed_at: string | null, tasks: Record<string, number>, spec: { sweep?: object } }} Job */
/** @typedef {{ index: number, status: string, started_at: string | null, ended_at: string | null, parameters?: Record<string, string>, results?: Record<string, string>, results_error?: string | null }} Task */
/** @typedef {Record<string, string | undefined>} Query */
/** @typedef {(change: Record<string, string | number | null>) => string} Link Returns the page's address with a changed query. */
/**
 * @typedef {object} Column
 * @property {string} id Identifies the column in the page's address.
 * @property {string} name
 * @property {(task: Task) => string | undefined} value
 */
/**
 * @typedef {object} Scale
 * @property {(text: string) => number} position From 0 to 1, or not finite if the value has no place on the axis.
 * @property {[number, string][]} ticks Positions and their labels.
 * @property {boolean} [isLogarithmic]
 */

const MAX_TASKS = 1000;
/** Maximum number of columns of parameters and results. */
const MAX_COLUMNS = 100;
const MAX_ERRORS = 5;
const MAX_TICKS = 6;
const PAGE_ROWS = 25;
/** Bounds on the time between two reads of an unfinished job. A retry can change a task without changing the job's counts. */
const MIN_AGE_MS = 4000;
const MAX_AGE_MS = 60_000;

/** @type {Column} */
const TASK = { id: "task", name: "Task", value: (task) => String(task.index) };
/** @type {Column} */
const STATE = { id: "state", name: "State", value: (task) => words(task.status) };
/** @type {Column} */
const DURATION = {
  id: "duration",
  name: "Duration",
  value: (task) => (task.started_at ? String(Math.max(0, (moment(task.ended_at) ?? now()) - moment(task.started_at)) / 1000) : undefined),
};

/**
 * The last read. It outlives a visit, because each choice of an order or a plot starts a new one.
 * @type {{ id: string, version: string, at: number, tasks: Task[] } | undefined}
 */
let cached;

/**
 * Returns the job's first `MAX_TASKS` tasks, or none if they cannot have parameters or results yet.
 * @param {Job} job
 * @param {Task[]} listed The tasks that the page has just read, which are all of a small job.
 * @param {AbortSignal} signal
 * @returns {Promise<Task[]>}
 */
export async function readResults(job, listed, signal) {
  if (listed.length === taskCount(job)) return listed;
  if (!job.spec.sweep && job.tasks.completed + job.tasks.failed + job.tasks.cancelled === 0) return [];
  const version = JSON.stringify([job.tasks, job.submitted_at, job.completed_at]);
  if (cached?.id === job.job_id) {
    const isSame = cached.version === version;
    if (isOver(job.status) ? isSame : performance.now() - cached.at < (isSame ? MAX_AGE_MS : MIN_AGE_MS)) return cached.tasks;
  }
  const tasks = await get(`v1/jobs/${job.job_id}/tasks?limit=${MAX_TASKS}`, signal);
  cached = { id: job.job_id, version, at: performance.now(), tasks };
  return tasks;
}

/**
 * Returns null unless a task has parameters, results or a rejected results file.
 * @param {Job} job
 * @param {Task[]} tasks
 * @param {Query} query
 * @returns {Element | null}
 */
export function resultsSection(job, tasks, query) {
  const [parameters, results] = [columnsOf(tasks, "parameters"), columnsOf(tasks, "results")];
  const rejected = tasks.filter((task) => task.results_error);
  const named = [...parameters, ...results];
  if (named.length + rejected.length === 0) return null;
  for (const column of results) {
    if (parameters.some(({ name }) => name === column.name)) column.name = column.id;
  }
  const shown = named.slice(0, MAX_COLUMNS);
  /** @type {Link} */
  const link = (change) => place(`jobs/${job.job_id}`, { ...query, ...change });
  /** @type {(total: number, limit: number, noun: string, flags: string) => Element | false} */
  const limitNote = (total, limit, noun, flags) => total > limit && h("p.quiet", {},
    `This section covers the first ${count(limit)} of ${count(total)} ${noun}. For all of them, run `, h("code", {}, `drigs results ${job.job_id}${flags}`));
  return section("Results", h("div.results", {},
    limitNote(taskCount(job), MAX_TASKS, "tasks", ""),
    limitNote(named.length, MAX_COLUMNS, "parameters and results", " -o json"),
    rejected.length > 0 && h("div.explanation.failed", {},
      h("p.lead", {}, `${many(rejected.length, "results file")} not fully read`),
      rejected.slice(0, MAX_ERRORS).map((task) => h("p", {}, `Task ${task.index}: ${task.results_error}`)),
      rejected.length > MAX_ERRORS && h("p.quiet", {}, "The table marks the others.")),
    tasks.length > 1 && named.length > 0 && figure(tasks, [...parameters.slice(0, MAX_COLUMNS), TASK], [...shown.slice(parameters.length), DURATION], query, link),
    sortedTable(tasks, [TASK, ...shown, STATE, DURATION], query, link)));
}

/** @param {Job} job */
function taskCount(job) {
  return Object.values(job.tasks).reduce((sum, tasks) => sum + tasks, 0);
}

/**
 * @param {Task[]} tasks
 * @param {"parameters" | "results"} field A leader of an older version sends neither.
 * @returns {Column[]}
 */
function columnsOf(tasks, field) {
  const names = new Set(tasks.flatMap((task) => Object.keys(task[field] ?? {})));
  // Every object inherits names such as `constructor`.
  return [...names].sort(compareText).map((name) => ({ id: `${field}.${name}`, name, value: (task) => (Object.hasOwn(task[field] ?? {}, name) ? task[field]?.[name] : undefined) }));
}

/**
 * Draws one page of the sorted tasks.
 * @param {Task[]} tasks
 * @param {Column[]} columns
 * @param {Query} query
 * @param {Link} link
 */
function sortedTable(tasks, columns, query, link) {
  const key = columns.find(({ id }) => id === query.sort) ?? TASK;
  const isReversed = query.order === "desc";
  const sorted = tasks.map((task) => ({ task, text: key.value(task) })).sort((a, b) => compare(a.text, b.text, isReversed));
  const asked = Math.floor(Number(query.row));
  const start = asked > 0 && asked < tasks.length ? asked : 0;
  const end = Math.min(start + PAGE_ROWS, tasks.length);
  /** @type {(column: Column) => Element} */
  const header = (column) => h("th", { key: column.id, scope: "col", class: column === DURATION && "number", "aria-sort": column === key && (isReversed ? "descending" : "ascending") },
    h("a", { href: link({ sort: column.id, order: column === key && !isReversed ? "desc" : null, row: null }) }, column.name));
  return [
    h("div.scrolls", { key: "table" }, h("table", { "aria-label": "Results" },
      h("thead", {}, h("tr", {}, columns.map(header))),
      h("tbody", {}, sorted.slice(start, end).map(({ task }) => h("tr", { key: task.index, "aria-current": String(task.index) === query.task && "true" },
        columns.map((column) => cell(task, column, link))))))),
    tasks.length > PAGE_ROWS && h("nav.pages", { key: "pages", "aria-label": "Pages of results" },
      h("span", {}, `${count(start + 1)} to ${count(end)} of ${count(tasks.length)}`),
      start > 0 && h("a", { key: "previous", href: link({ row: start > PAGE_ROWS ? start - PAGE_ROWS : null }) }, "Previous"),
      end < tasks.length && h("a", { key: "next", href: link({ row: end }) }, "Next")),
  ];
}

/**
 * @param {Task} task
 * @param {Column} column
 * @param {Link} link
 */
function cell(task, column, link) {
  const text = column.value(task);
  if (column === TASK) return h("td", {}, rowLink(link({ task: task.index, attempt: null }), `Task ${text}`));
  if (column === STATE) return h("td", {}, badge(task.status), task.results_error && h("span.under.bad", { title: capital(task.results_error) }, "Results incomplete"));
  if (column === DURATION) return h("td.number", { title: text && `${text} s` }, text ? duration(1000 * Number(text)) : "–");
  return h("td", {}, text === undefined ? "–" : h("div.value", {}, text));
}

/**
 * Draws a point for each finished task, and the menus that choose the axes from `xs` and `ys`.
 * @param {Task[]} tasks
 * @param {Column[]} xs
 * @param {Column[]} ys
 * @param {Query} query
 * @param {Link} link
 */
function figure(tasks, xs, ys, query, link) {
  /** @type {(column: Column) => string[]} */
  const values = (column) => tasks.flatMap((task) => column.value(task) ?? []);
  const x = xs.find(({ id }) => id === query.x) ?? xs.find((column) => new Set(values(column)).size > 1) ?? TASK;
  const y = ys.find(({ id }) => id === query.y) ?? ys.find((column) => values(column).some(isFiniteNumber)) ?? DURATION;
  const finished = tasks.filter((task) => isOver(task.status));
  const heights = finished.flatMap((task) => y.value(task) ?? []);
  // A parameter such as `none` is a category, but one result such as `NaN` must not turn the others into categories.
  const across = values(x).every(isFiniteNumber) ? numericScale(values(x)) : categoryScale(values(x));
  const up = heights.some(isFiniteNumber) ? numericScale(heights) : categoryScale(heights);
  const unit = y === DURATION ? " s" : "";
  /** @type {(position: number) => string} */
  const percent = (position) => `${(5 + 90 * position).toFixed(2)}%`;
  const points = finished.flatMap((task) => {
    const [xText, yText] = [x.value(task), y.value(task)];
    if (xText === undefined || yText === undefined || !Number.isFinite(up.position(yText))) return [];
    const title = `Task ${task.index} (${words(task.status)}): ${x.name} = ${xText}, ${y.name} = ${yText}${unit}`;
    const style = { left: percent(across.position(xText)), bottom: percent(up.position(yText)) };
    return h(`a.point.${task.status.toLowerCase()}`, { key: task.index, href: link({ task: task.index, attempt: null }), tabindex: -1, title, style });
  });
  /** @type {(label: string, axis: string, columns: Column[], chosen: Column) => Element} */
  const menu = (label, axis, columns, chosen) => h("label", {}, `${label} `,
    h("select", { name: axis, value: chosen.id, onchange: (/** @type {{ target: HTMLSelectElement }} */ event) => (location.hash = link({ [axis]: event.target.value })) },
      columns.map(({ id, name }) => h("option", { key: id, value: id }, name))));
  const logarithmic = [up.isLogarithmic && y.name, across.isLogarithmic && x.name].filter(Boolean).join(" and ");
  return h("figure", { key: "figure" },
    h("div.choices", {}, menu("Plot", "y", ys, y), menu("against", "x", xs, x)),
    points.length > 0 && h("div.scatter", { role: "img", "aria-label": `${y.name} against ${x.name}` },
      up.ticks.map(([position, label]) => h("div.y", { style: { bottom: percent(position) } }, h("span", { title: label }, label + unit))),
      across.ticks.map(([position, label]) => h("span.x", { title: label, style: { left: percent(position), "max-width": `${90 / across.ticks.length}%` } }, label)),
      points),
    h("figcaption.under", {},
      points.length < tasks.length && `${count(points.length)} of ${many(tasks.length, "task")} plotted; the others are unfinished or have no value to plot. `,
      logarithmic && `Logarithmic scale for ${logarithmic}.`));
}

/**
 * Returns a scale for the finite numbers in `texts`. It is logarithmic if they are positive and span two decades or more.
 * @param {string[]} texts
 * @returns {Scale}
 */
function numericScale(texts) {
  const numbers = texts.filter(isFiniteNumber).map(toNumber);
  const [min, max] = [Math.min(...numbers), Math.max(...numbers)];
  // The margin allows for rounding: 1e-3 / 1e-5 is less than 100.
  const isLogarithmic = min > 0 && max / min > 99.999;
  const transform = isLogarithmic ? Math.log10 : Number;
  const [low, high] = [transform(min), transform(max)];
  // Halves keep the difference of two large numbers finite.
  const half = high / 2 - low / 2;
  if (half === 0) return { position: (text) => (isFiniteNumber(text) ? 0.5 : NaN), ticks: [[0.5, String(min)]] };
  /** @type {(value: number) => number} */
  const fraction = (value) => (value / 2 - low / 2) / half;
  const minStep = Math.max(half / (MAX_TICKS - 1) * 2, isLogarithmic ? 1 : 0);
  const step = [1, 2, 5, 10].map((factor) => factor * 10 ** Math.floor(Math.log10(minStep))).find((it) => it >= minStep) ?? minStep;
  const ticks = Array.from({ length: MAX_TICKS }, (_, index) => (Math.ceil(low / step - 1e-9) + index) * step).filter((value) => fraction(value) < 1.001);
  /** @type {(value: number) => string} */
  const label = (value) => {
    const short = value.toExponential(14).replace(/\.?0*e/, "e");
    const plain = String(Number(short));
    return plain.length > 6 && short.length < plain.length ? short : plain;
  };
  return { position: (text) => fraction(transform(toNumber(text))), ticks: ticks.map((value) => [fraction(value), label(isLogarithmic ? 10 ** value : value)]), isLogarithmic };
}

/**
 * @param {string[]} texts
 * @returns {Scale}
 */
function categoryScale(texts) {
  const names = [...new Set(texts)].sort((a, b) => compare(a, b, false));
  /** @type {(text: string) => number} */
  const position = (text) => (names.indexOf(text) + 0.5) / names.length;
  const stride = Math.ceil(names.length / (2 * MAX_TICKS));
  return { position, ticks: names.filter((_, index) => index % stride === 0).map((name) => [position(name), name]) };
}

/**
 * Orders finite numbers first, then other text, and then missing values, in either direction, as `src/cli/job/results.rs` does.
 * @param {string | undefined} a
 * @param {string | undefined} b
 * @param {boolean} isReversed
 * @returns {number}
 */
function compare(a, b, isReversed) {
  if (a === undefined || b === undefined) return Number(a === undefined) - Number(b === undefined);
  const [x, y] = [a, b].map((text) => (isFiniteNumber(text) ? toNumber(text) : NaN));
  if (Number.isNaN(x) !== Number.isNaN(y)) return Number.isNaN(x) ? 1 : -1;
  /** @type {(text: string) => bigint | number} */
  const integer = (text) => (/^[+-]?\d+$/.test(text) ? BigInt(text) : -Infinity);
  // The reciprocals put -0 before 0, and a float cannot tell large integers apart.
  const within = Number.isNaN(x) ? compareText(a, b) : order(x, y) || order(1 / x, 1 / y) || order(integer(a), integer(b));
  return isReversed ? -within : within;
}

/**
 * Orders by code point, as Rust does.
 * @param {string} a
 * @param {string} b
 */
function compareText(a, b) {
  let at = 0;
  while (at < a.length && a[at] === b[at]) at++;
  return (a.codePointAt(at) ?? -1) - (b.codePointAt(at) ?? -1);
}

/** @type {(a: number | bigint, b: number | bigint) => number} */
const order = (a, b) => Number(a > b) - Number(a < b);

/**
 * Parses what Rust's `f64` does, and returns NaN for other text. `Number` alone would accept `0x10` and blank text.
 * @param {string} text
 */
function toNumber(text) {
  if (/^[+-]?inf(inity)?$/i.test(text)) return text.startsWith("-") ? -Infinity : Infinity;
  return /^[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?$/i.test(text) ? Number(text) : NaN;
}

/** @param {string} text */
function isFiniteNumber(text) {
  return Number.isFinite(toNumber(text));
}
