// The table and plot of tasks with their parameters and results, for one job or several.

import { getOptional, getPage } from "./api.js";
import { readByKey, readCurves } from "./curve_data.js";
import { curvesFigure, hiddenTasks } from "./curves.js";
import { h } from "./dom.js";
import { ago, capital, count, many, moment, now, shortDuration, words } from "./format.js";
import { badge, changeQuery, empty, howItEnded, isOver, place, queryField, rowLink, section } from "./parts.js";
import { MAX_TICKS, bestFirst, extent, isCounter, isFiniteNumber, numericScale, rounded } from "./scale.js";

/** @typedef {{ job_id: string, name: string, status: string, is_array: boolean, submitted_at: string, completed_at: string | null, tasks: Record<string, number> }} Job */
/** @typedef {{ reason: string, exit_code: number | string | null, signal: number | string | null, message: string | null }} Ending */
/** @typedef {{ task_id: string, index: number, status: string, attempt: number, worker_names: string[], placed_at: string | null, started_at: string | null, ended_at: string | null, ended: Ending | null, parameters?: Record<string, string>, results?: Record<string, string>, results_error?: string | null }} Task */
/** @typedef {Task & { label: string, href: string, isChosen?: boolean }} Row */
/** @typedef {Column & { warnings: string[] }} Best The column of the lowest or highest values of a curve. */
/** @typedef {import("./curve_data.js").Curves & { best?: Best }} Curves */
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
/** Maximum number of columns from which the user chooses. */
const MAX_CHOICES = 500;
/** Maximum number of tasks that are sorted by a curve, since that reads the curve of each. */
const MAX_RANKED_TASKS = 200;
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

/** The view `#/results?jobs=1,2.0`. */
export const comparison = {
  title: () => "Compare results",
  /** @type {(visit: { query: Query }, signal: AbortSignal) => Promise<unknown>} */
  async read({ query }, signal) {
    const jobs = await Promise.all(jobIds(query).slice(0, MAX_JOBS).map(async (id) => {
      const [, number, index] = id.match(/^(\d+)(?:\.(\d+))?$/) ?? [];
      const job = number && await getOptional(`v1/jobs/${number}`, signal);
      if (index === undefined) return { id, job, ...(job ? await readTasks(job, {}, signal) : { items: [] }) };
      const items = (job && await getOptional(`v1/jobs/${id}/tasks`, signal)) ?? [];
      return { id, index, job: items.length > 0 && job, items };
    }));
    // A task can be named both by itself and by its job.
    const tasks = [...new Map(jobs.flatMap(({ items }) => items).map((task) => [task.task_id, task])).values()];
    return { jobs, tasks, curves: await readShownCurves(tasks, query, signal) };
  },
  /** @type {(data: { jobs: (Page & { id: string, index?: string, job?: Job })[], tasks: Task[], curves: Curves }, visit: { query: Query }) => unknown[]} */
  draw({ jobs, tasks, curves }, { query }) {
    const rows = tasks.map((task) => ({ ...task, label: task.task_id, href: place(`jobs/${JOB.value(task)}`, { task: task.index }) }));
    return [
      h("div.head", {}, h("h1", {}, "Compare results"), queryField("results", query, "jobs", "Job or task IDs")),
      h("div.choices.path", {}, jobs.map(({ id, index, job, next }) => {
        const name = `${index === undefined ? "Job" : "Task"} ${id}`;
        if (!job) return h("span.bad", {}, `${name} is not available.`);
        return h("a", { href: place(`jobs/${job.job_id}`, { task: index }) }, `${name}: ${job.name}`, next && ` (first ${count(MAX_TASKS)} tasks)`);
      })),
      jobIds(query).length > MAX_JOBS && empty(`Only the first ${MAX_JOBS} IDs are compared.`),
      rows.length > 0 ? results(rows, curves, [JOB, TASK], query, (change) => place("results", { ...query, ...change })) : empty("Enter job or task IDs, such as 12, 14.3, or select jobs in ", h("a", { href: place("jobs", { tab: "all" }) }, "the list"), "."),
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
 * Reads the curves of the tasks on the table's current page, and the best values by which the table is sorted.
 * @type {(tasks: Task[], query: Query, signal: AbortSignal) => Promise<Curves>}
 */
export async function readShownCurves(tasks, query, signal) {
  const best = await readBest(tasks, query, signal);
  return { best, ...await readCurves(pageOf(tasks, query, best).rows.filter((task) => !isPrivate(task)), query, signal) };
}

/**
 * Returns null for a single task without parameters, results, curves or a rejected results file.
 * @type {(job: Job, page: Page, curves: Curves, chosen: Task | undefined, query: Query) => Element | null}
 */
export function tasksSection(job, { items, next }, curves, chosen, query) {
  if (!job.is_array && curves.metrics.length === 0 && !items.some((task) => task.results_error || Object.keys({ ...task.parameters, ...task.results }).length > 0)) return null;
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
  const [chosen, hidden] = [chosenColumns(query), hiddenTasks(query)];
  const picked = named.filter(({ id }) => chosen.has(id));
  const shown = (picked.length > 0 ? picked : named).slice(0, MAX_COLUMNS);
  const plotted = tasks.filter((task) => !hidden.has(task.task_id));
  const page = pageOf(tasks, query, curves.best);
  return h("div.results", { key: "results" },
    named.length > MAX_COLUMNS && (picked.length === 0 || picked.length > MAX_COLUMNS) && h("p.quiet", {}, `This section covers the first ${MAX_COLUMNS} of ${count(named.length)} parameters and results. For all of them, use `, h("code", {}, "drigs results -o json")),
    [...new Set(tasks.filter(isPrivate).map((task) => task.results_error))].map((notice) => h("p.quiet", {}, capital(notice))),
    rejected.length > 0 && h("div.explanation.failed", {},
      h("p.lead", {}, `${many(rejected.length, "results file")} not fully read`),
      [...new Set(rejected.map((task) => task.results_error))].map((error) =>
        h("p", {}, error, h("span.under", {}, `Task ${rejected.filter((task) => task.results_error === error).map((task) => task.label).join(", ")}`)))),
    curvesFigure(page.rows, curves, query, tasks.length > PAGE_ROWS),
    plotted.length < tasks.length && h("p.under", { key: "hidden" },
      `The plots leave out ${many(tasks.length - plotted.length, "hidden task")}. `, h("a.unhide", { href: link({ hide: null }) }, "Show all")),
    tasks.length > 1 && named.length > 0 && figure(plotted, [...parameters.slice(0, MAX_COLUMNS), ...xs], [...values.slice(0, MAX_COLUMNS), DURATION], query, link),
    tasks.length > 1 && bestLinks(tasks, curves, query, link),
    named.length > 1 && columnChooser(named, picked),
    sortedTable(tasks, page, [TASK, STATE, curves.best ?? [], shown, DURATION, WORKER, STARTED].flat(), query, link));
}

/**
 * If the query sorts by `min.NAME` or `max.NAME`, returns that column. `src/cli/job/results/best.rs` has the same rules.
 * @type {(tasks: Task[], query: Query, signal: AbortSignal) => Promise<Best | undefined>}
 */
async function readBest(tasks, query, signal) {
  const [id, mode, name] = query.sort?.match(/^(min|max)\.(.+)$/s) ?? [];
  if (!id || tasks.length > MAX_RANKED_TASKS) return undefined;
  const found = await readByKey(tasks.filter((task) => !isPrivate(task)), name, signal);
  const rows = tasks.map((task) => {
    const { curves = [], error } = found.get(task.task_id) ?? {};
    const points = curves.filter((it) => it.name === name).flatMap((it) => it.values);
    const last = String(task.results?.[name]);
    const isLast = points.length === 0 && !error && isFiniteNumber(last);
    const value = extent(isLast ? [Number(last)] : points.filter((it) => it !== null))[mode === "min" ? 0 : 1];
    const warning = error ? `The rank may be wrong: ${error}` : isLast && "Without this curve, the last value counts";
    return { task: task.task_id, text: Number.isFinite(value) ? String(value) : undefined, warning };
  });
  const warnings = [...new Set(rows.flatMap((it) => it.warning || []))].map((text) => `${text} (task ${rows.filter((it) => it.warning === text).map((it) => it.task).join(", ")}).`);
  const texts = new Map(rows.map(({ task, text }) => [task, text]));
  return { id, name: `${mode}(${name})`, value: (task) => texts.get(task.task_id), warnings };
}

/**
 * Draws the links that sort the table by the best values of the plotted curves.
 * @type {(tasks: Task[], curves: Curves, query: Query, link: Link) => Element | false}
 */
function bestLinks(tasks, { metrics, best }, query, link) {
  if (metrics.length === 0 && !best) return false;
  if (tasks.length > MAX_RANKED_TASKS) {
    return h("p.under", { key: "best" }, `To sort more than ${MAX_RANKED_TASKS} tasks by a curve's best value, use `, h("code", {}, "drigs results --sort-min"), " or ", h("code", {}, "--sort-max"), ".");
  }
  /** @type {(sort: string, order: string | null, text: string) => Element} */
  const choice = (sort, order, text) => h("a", { href: link({ curve: metrics[0].name, sort, order, row: null }), "aria-current": query.sort === sort && "true" }, text);
  return h("div.best", { key: "best" },
    metrics.map(({ name }) => h("p", {}, "Sort by the ", choice(`min.${name}`, null, "lowest"), " or ", choice(`max.${name}`, "desc", "highest"), ` value of ${name}`)),
    best?.warnings.map((text) => h("p.warning", {}, h("strong", {}, "Warning: "), text)));
}

/**
 * Returns the IDs of the columns that the user chose. The query has them as a JSON array, since a name can have any character.
 * @type {(query: Query) => Set<string>}
 */
function chosenColumns(query) {
  try {
    return new Set(JSON.parse(query.columns ?? "[]"));
  } catch {
    // The address was cut off or edited. The table says that it has all columns.
    return new Set();
  }
}

/** @type {(named: Column[], picked: Column[]) => Element} */
function columnChooser(named, picked) {
  /** @type {(id: string) => void} */
  const toggle = (id) => changeQuery((query) => {
    const ids = chosenColumns(query);
    if (!ids.delete(id)) ids.add(id);
    return { columns: ids.size > 0 ? JSON.stringify([...ids]) : null };
  });
  /** @type {(key: string, text: string, isPressed: boolean, onclick: () => void) => Element} */
  const button = (key, text, isPressed, onclick) => h("button.small", { key, type: "button", "aria-pressed": String(isPressed), onclick }, text);
  return h("details.columns", { key: "columns" },
    h("summary", {}, `Columns: ${picked.length > 0 ? `${count(picked.length)} of ${count(named.length)}` : "all"}`),
    h("div.periods", {},
      button("all", "All", picked.length === 0, () => changeQuery(() => ({ columns: null }))),
      named.slice(0, MAX_CHOICES).map((column) => button(column.id, column.name, picked.includes(column), () => toggle(column.id))),
      named.length > MAX_CHOICES && h("span.quiet", {}, `These are the first ${MAX_CHOICES}.`)));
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
 * @type {<T extends Task>(tasks: T[], query: Query, best: Best | undefined) => { key: Column, isReversed: boolean, start: number, end: number, rows: T[] }}
 */
function pageOf(tasks, query, best) {
  const columns = [STATE, DURATION, WORKER, STARTED, ...(best ? [best] : []), ...columnsOf(tasks, "parameters"), ...columnsOf(tasks, "results")];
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
 * @param {ReturnType<typeof pageOf<Row>>} page
 * @param {Column[]} columns
 * @param {Query} query
 * @param {Link} link
 */
function sortedTable(tasks, { key, isReversed, start, end, rows }, columns, query, link) {
  const texts = columns.map((column) => rows.map(column.value));
  // Parameters stay as they were typed.
  const short = texts.map((values, at) => (/^(results|min|max)\./.test(columns[at].id) ? rounded(values) : values));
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
