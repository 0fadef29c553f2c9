// The table and plot of tasks with their parameters and results, for one job or several.

import { getOptional, getPage } from "./api.js";
import { curvesFigure, readCurves } from "./curves.js";
import { h } from "./dom.js";
import { ago, capital, count, many, moment, now, shortDuration, words } from "./format.js";
import { badge, empty, howItEnded, isOver, place, queryField, rowLink, section } from "./parts.js";
import { MAX_TICKS, bestFirst, isCounter, isFiniteNumber, numericScale, rounded } from "./scale.js";

/** @typedef {{ job_id: string, name: string, status: string, is_array: boolean, submitted_at: string, completed_at: string | null, tasks: Record<string, number> }} Job */
/** @typedef {{ reason: string, exit_code: number | string | null, signal: number | string | null, message: string | null }} Ending */
/** @typedef {{ task_id: string, index: number, status: string, attempt: number, worker_names: string[], placed_at: string | null, started_at: string | null, ended_at: string | null, ended: Ending | null, parameters?: Record<string, string>, results?: Record<string, string>, results_error?: string | null }} Task */
/** @typedef {Task & { label: string, href: string, isChosen?: boolean }} Row */
/** @typedef {import("./curves.js").Curves} Curves */
/** @typedef {import("./scale.js").Scale} Scale */
/** @typedef {{ items: Task[], next: string | null }} Page */
/** @typedef {Record<string, string | undefined>} Query */
/** @typedef {(change: Record<string, string | number | null>) => string} Link Returns the page's address with a changed query. */
/**
 * @typedef {object} Column
 * @property {string} id Identifies the column in the page's address.
 * @property {string} name
 * @property {(task: Task) => string | undefined} value
 * @property {(task: Row, text: string) => unknown} [draw] Returns the content of a cell, if that is not just its value.
 */

const MAX_TASKS = 1000;
/** Maximum number of columns of parameters and results. */
const MAX_COLUMNS = 100;
const MAX_JOBS = 20;
const MAX_UNCACHED_TASKS = 50;
const PAGE_ROWS = 25;
/** Bounds on the time between two reads of an unfinished job; the first applies while tasks run. A retry can change a task without changing the job's counts. */
const MIN_AGE_MS = 4000;
const MAX_AGE_MS = 60_000;

/** @type {Record<string, Column>} */
const { JOB, TASK, STATE, DURATION, WORKER, STARTED } = {
  JOB: { id: "job", name: "Job", value: (task) => task.task_id.split(".")[0] },
  TASK: { id: "task", name: "Task", value: (task) => String(task.index), draw: (task) => rowLink(task.href, `Task ${task.label}`) },
  STATE: { id: "state", name: "State", value: (task) => words(task.status), draw: ({ status, ended }) => [badge(status), ended && status === "FAILED" && h("span.under", {}, howItEnded(ended))] },
  DURATION: {
    id: "duration",
    name: "Duration",
    value: (task) => (task.started_at ? String(Math.max(0, (moment(task.ended_at) ?? now()) - moment(task.started_at)) / 1000) : undefined),
    draw: (_, seconds) => h("div.value", { title: `${seconds} s` }, shortDuration(1000 * Number(seconds))),
  },
  WORKER: { id: "worker", name: "Worker", value: (task) => task.worker_names.join(", ") || undefined, draw: ({ attempt }, names) => [names, attempt > 1 && h("span.under", {}, `Attempt ${attempt}`)] },
  STARTED: { id: "started", name: "Started", value: (task) => task.started_at ?? undefined, draw: (_, time) => ago(time) },
};

/**
 * Recent reads by path. They outlive a visit, because each choice of an order or a plot starts a new one.
 * @type {Map<string, { version: string, at: number, page: Page }>}
 */
const cache = new Map();

/** The view `#/results?jobs=1,2`. */
export const comparison = {
  title: () => "Compare results",
  /** @type {(visit: { query: Query }, signal: AbortSignal) => Promise<unknown>} */
  async read({ query }, signal) {
    const jobs = await Promise.all(jobIds(query).slice(0, MAX_JOBS).map(async (id) => {
      const job = /^\d+$/.test(id) && await getOptional(`v1/jobs/${id}`, signal);
      return { id, job, ...(job ? await readTasks(job, {}, signal) : { items: [] }) };
    }));
    return { jobs, curves: await readShownCurves(jobs.flatMap(({ items }) => items), query, signal) };
  },
  /** @type {(data: { jobs: (Page & { id: string, job?: Job })[], curves: Curves }, visit: { query: Query }) => unknown[]} */
  draw({ jobs, curves }, { query }) {
    const rows = jobs.flatMap(({ id, items }) => items.map((task) => ({ ...task, label: task.task_id, href: place(`jobs/${id}`, { task: task.index }) })));
    return [
      h("div.head", {}, h("h1", {}, "Compare results"), queryField("results", query, "jobs", "Job IDs")),
      h("div.choices.path", {}, jobs.map(({ id, job, next }) =>
        (job ? h("a", { href: place(`jobs/${id}`) }, `Job ${id}: ${job.name}`, next && ` (first ${count(MAX_TASKS)} tasks)`) : h("span.bad", {}, `Job ${id} is not available.`)))),
      jobIds(query).length > MAX_JOBS && empty(`Only the first ${MAX_JOBS} jobs are compared.`),
      rows.length > 0 ? results(rows, curves, [JOB, TASK], query, (change) => place("results", { ...query, ...change })) : empty("Enter job IDs, such as 12, 14, or select jobs in ", h("a", { href: place("jobs", { tab: "all" }) }, "the list"), "."),
    ];
  },
};

/**
 * Returns up to `MAX_TASKS` tasks in the query's `state`, from its cursor `tasks` on.
 * @type {(job: Job, query: Query, signal: AbortSignal) => Promise<Page>}
 */
export async function readTasks(job, { state: status, tasks: cursor }, signal) {
  const path = `v1/jobs/${job.job_id}/tasks?${new URLSearchParams({ limit: String(MAX_TASKS), ...(status && { status }), ...(cursor && { cursor }) })}`;
  const version = JSON.stringify([job.tasks, job.submitted_at, job.completed_at]);
  const cached = cache.get(path);
  const isSame = cached?.version === version;
  if (cached && (isOver(job.status) ? isSame : performance.now() - cached.at < (isSame && !job.tasks.running ? MAX_AGE_MS : MIN_AGE_MS))) return cached.page;
  const page = await getPage(path, signal);
  if (cache.size > MAX_JOBS) cache.clear();
  if (taskCount(job) > MAX_UNCACHED_TASKS) cache.set(path, { version, at: performance.now(), page });
  return page;
}

/**
 * Reads the curves of the tasks on the table's current page.
 * @type {(tasks: Task[], query: Query, signal: AbortSignal) => Promise<Curves>}
 */
export function readShownCurves(tasks, query, signal) {
  return readCurves(pageOf(tasks, query).rows.filter((task) => !isPrivate(task)), query.curve, signal);
}

/**
 * Returns null for a single task without parameters, results, curves or a rejected results file.
 * @type {(job: Job, page: Page, curves: Curves, chosen: Task | undefined, query: Query) => Element | null}
 */
export function tasksSection(job, { items, next }, curves, chosen, query) {
  if (!job.is_array && curves.name === undefined && !items.some((task) => task.results_error || Object.keys({ ...task.parameters, ...task.results }).length > 0)) return null;
  /** @type {Link} */
  const link = (change) => place(`jobs/${job.job_id}`, { ...query, ...change });
  /** @type {(state: string, text: string) => Element} */
  const tab = (state, text) => h("a", { href: link({ state, tasks: null, row: null }), "aria-current": (query.state ?? "") === state && "true" }, text);
  const rows = items.map((task) => ({ ...task, label: String(task.index), href: link({ task: task.index, attempt: null }), isChosen: task.index === chosen?.index }));
  return section(job.is_array ? "Tasks" : "Results",
    h("nav.tabs", { "aria-label": "Task states" },
      job.is_array && [tab("", "All"), Object.entries(job.tasks).map(([state, number]) => number > 0 && tab(state.toUpperCase(), `${capital(state)} ${count(number)}`))],
      h("a.compare", { href: place("results", { jobs: job.job_id }) }, "Compare with other jobs")),
    (next || query.tasks) && h("p.quiet", {},
      `This section covers ${query.tasks ? "another" : "the first"} ${count(items.length)} of ${count(taskCount(job))} tasks. For all of them, run `, h("code", {}, `drigs results ${job.job_id}`), ". ",
      next && h("a.more", { href: link({ tasks: next, row: null }) }, "More tasks")),
    results(rows, curves, [TASK], query, link));
}

/**
 * Draws the errors of results files, the curves, the plot of last values and the table. That plot offers `xs` besides the parameters.
 * @type {(tasks: Row[], curves: Curves, xs: Column[], query: Query, link: Link) => Element}
 */
function results(tasks, curves, xs, query, link) {
  const [parameters, values] = [columnsOf(tasks, "parameters"), columnsOf(tasks, "results")];
  const rejected = tasks.filter((task) => task.results_error && !isPrivate(task));
  const named = [...parameters, ...values];
  for (const column of values) {
    if (parameters.some(({ name }) => name === column.name)) column.name = column.id;
  }
  const shown = named.slice(0, MAX_COLUMNS);
  return h("div.results", { key: "results" },
    named.length > MAX_COLUMNS && h("p.quiet", {}, `This section covers the first ${MAX_COLUMNS} of ${count(named.length)} parameters and results. For all of them, use `, h("code", {}, "drigs results -o json")),
    [...new Set(tasks.filter(isPrivate).map((task) => task.results_error))].map((notice) => h("p.quiet", {}, capital(notice))),
    rejected.length > 0 && h("div.explanation.failed", {},
      h("p.lead", {}, `${many(rejected.length, "results file")} not fully read`),
      [...new Set(rejected.map((task) => task.results_error))].map((error) =>
        h("p", {}, error, h("span.under", {}, `Task ${rejected.filter((task) => task.results_error === error).map((task) => task.label).join(", ")}`)))),
    curvesFigure(pageOf(tasks, query).rows, curves, link, tasks.length > PAGE_ROWS),
    tasks.length > 1 && named.length > 0 && figure(tasks, [...parameters.slice(0, MAX_COLUMNS), ...xs], [...shown.slice(parameters.length), DURATION], query, link),
    sortedTable(tasks, [TASK, STATE, ...shown, DURATION, WORKER, STARTED], query, link));
}

/** `PRIVATE` in `src/client/api/results.rs` defines the text. */
const isPrivate = (/** @type {Task} */ task) => task.results_error?.startsWith("the results are private");

const jobIds = (/** @type {Query} */ query) => [...new Set(query.jobs?.match(/[^\s,]+/g))];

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
 * Sorts the tasks, and returns the query's page of them.
 * @type {<T extends Task>(tasks: T[], query: Query) => { key: Column, isReversed: boolean, start: number, end: number, rows: T[] }}
 */
function pageOf(tasks, query) {
  const columns = [STATE, DURATION, WORKER, STARTED, ...columnsOf(tasks, "parameters"), ...columnsOf(tasks, "results")];
  const key = columns.find(({ id }) => id === query.sort) ?? TASK;
  const isReversed = query.order === "desc";
  const sorted = tasks.map((task, at) => ({ task, text: key === TASK ? String(at) : key.value(task) })).sort((a, b) => compare(a.text, b.text, isReversed));
  const asked = Math.floor(Number(query.row));
  const start = asked > 0 && asked < tasks.length ? asked : 0;
  const end = Math.min(start + PAGE_ROWS, tasks.length);
  return { key, isReversed, start, end, rows: sorted.slice(start, end).map(({ task }) => task) };
}

/**
 * Draws one page of the sorted tasks.
 * @param {Row[]} tasks
 * @param {Column[]} columns
 * @param {Query} query
 * @param {Link} link
 */
function sortedTable(tasks, columns, query, link) {
  const { key, isReversed, start, end, rows } = pageOf(tasks, query);
  const texts = columns.map((column) => rows.map(column.value));
  // Parameters stay as they were typed.
  const short = texts.map((values, at) => (columns[at].id.startsWith("results.") ? rounded(values) : values));
  /** @type {(column: Column) => Element} */
  const header = (column) => h("th", { key: column.id, scope: "col", "aria-sort": column.id === key.id && (isReversed ? "descending" : "ascending") },
    h("a", { href: link({ sort: column.id, order: column.id === key.id && !isReversed ? "desc" : null, row: null }) }, column.name));
  return [
    h("div.scrolls", { key: "table" }, h("table", { "aria-label": "Results" },
      h("thead", {}, h("tr", {}, columns.map(header))),
      h("tbody", {}, rows.map((task, row) => h("tr", { key: task.task_id, "aria-current": task.isChosen && "true" }, columns.map(({ draw }, at) => {
        const [exact, text] = [texts[at][row], (query.exact ? texts : short)[at][row]];
        return h("td", {}, text === undefined ? "–" : draw?.(task, text) ?? h("div.value", { title: text !== exact && exact }, text));
      })))))),
    h("nav.pages", { key: "pages", "aria-label": "Pages of results" },
      String(short) !== String(texts) && h("a.exact", { key: "exact", href: link({ exact: query.exact ? null : 1 }) }, query.exact ? "Round values" : "Show exact values"),
      tasks.length > PAGE_ROWS && h("span", {}, `${count(start + 1)} to ${count(end)} of ${count(tasks.length)}`),
      start > 0 && h("a", { key: "previous", "data-key": "p", href: link({ row: start > PAGE_ROWS ? start - PAGE_ROWS : null }) }, "Previous"),
      end < tasks.length && h("a", { key: "next", "data-key": "n", href: link({ row: end }) }, "Next")),
  ];
}

/**
 * Draws a point for each finished task, and the menus that choose the axes from `xs` and `ys`.
 * @param {Row[]} tasks
 * @param {Column[]} xs
 * @param {Column[]} ys
 * @param {Query} query
 * @param {Link} link
 */
function figure(tasks, xs, ys, query, link) {
  /** @type {(column: Column, rows?: Row[]) => string[]} */
  const values = (column, rows = tasks) => rows.flatMap((task) => column.value(task) ?? []);
  const variety = (/** @type {Column} */ column) => new Set(values(column)).size;
  const x = xs.find(({ id }) => id === query.x) ?? xs.filter((it) => it !== TASK && variety(it) > 1).sort((a, b) => variety(b) - variety(a))[0] ?? TASK;
  const numeric = ys.filter((column) => column !== DURATION && values(column).some(isFiniteNumber));
  const varying = numeric.filter((column) => variety(column) > 1);
  const y = ys.find(({ id }) => id === query.y) ?? bestFirst(varying.filter(({ name }) => !isCounter(name)))[0] ?? varying[0] ?? bestFirst(numeric)[0] ?? DURATION;
  // A parameter such as `none` is a category, but one result such as `NaN` must not turn the others into categories.
  const isNumeric = values(y).some((text) => isFiniteNumber(text) || text === "NaN");
  const plotted = tasks.filter((task) => isOver(task.status) && x.value(task) !== undefined && values(y, [task]).some((text) => !isNumeric || isFiniteNumber(text)));
  const across = (x !== JOB && values(x, plotted).every(isFiniteNumber) ? numericScale : categoryScale)(values(x, plotted));
  const up = (isNumeric ? numericScale : categoryScale)(values(y, plotted));
  const unit = y === DURATION ? " s" : "";
  /** @type {(position: number) => string} */
  const percent = (position) => `${(5 + 90 * position).toFixed(2)}%`;
  const points = plotted.map((task) => {
    const [xText = "", yText = ""] = [x.value(task), y.value(task)];
    const title = `Task ${task.label} (${words(task.status)}): ${x.name} = ${xText}, ${y.name} = ${yText}${unit}`;
    const style = { left: percent(across.position(xText)), bottom: percent(up.position(yText)) };
    return h(`a.point.${task.status.toLowerCase()}`, { key: task.task_id, href: task.href, tabindex: -1, title, style });
  });
  /** @type {(label: string, axis: string, columns: Column[], chosen: Column) => Element} */
  const menu = (label, axis, columns, chosen) => h("label", {}, `${label} `,
    h("select", { name: axis, value: chosen.id, onchange: (/** @type {{ target: HTMLSelectElement }} */ event) => (location.hash = link({ [axis]: event.target.value })) },
      columns.map(({ id, name }) => h("option", { key: id, value: id }, name))));
  const logarithmic = [up.isLogarithmic && y.name, across.isLogarithmic && x.name].filter(Boolean).join(" and ");
  return h("figure", { key: "figure" },
    h("div.choices", {}, menu("Plot", "y", ys, y), menu("against", "x", xs, x)),
    points.length > 0 && h("div.scatter", { role: "img", "aria-label": `${y.name} against ${x.name}`, style: { "--label": `${Math.min(18, Math.max(...up.ticks.map(([, label]) => (label + unit).length + 1)))}ch` } },
      up.ticks.map(([position, label]) => h("div.y", { style: { bottom: percent(position) } }, h("span", { title: label }, label + unit))),
      across.ticks.map(([position, label]) => h("span.x", { title: label, style: { left: percent(position), "max-width": `${90 / across.ticks.length}%` } }, label)),
      points),
    h("figcaption.under", {},
      points.length < tasks.length && `${count(points.length)} of ${many(tasks.length, "task")} plotted; the others are unfinished or have no value to plot. `,
      logarithmic && `Logarithmic scale for ${logarithmic}.`));
}

/**
 * @param {string[]} texts
 * @returns {Scale}
 */
function categoryScale(texts) {
  const names = [...new Set(texts)].sort((a, b) => compare(a, b, false));
  /** @type {Scale["position"]} */
  const position = (text) => (names.indexOf(String(text)) + 0.5) / names.length;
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
  const [x, y] = [a, b].map((text) => (isFiniteNumber(text) ? Number(text) : NaN));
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
