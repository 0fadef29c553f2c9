// The table and plot of tasks with their parameters and results, for one job or several.

import { get, getPage, isPermanent } from "./api.js";
import { groupId, jobOf, meanReader, readCached, readCurves, taskReader } from "./curve_data.js";
import { curvesFigure, hiddenRows } from "./curves.js";
import { h } from "./dom.js";
import { ago, capital, count, many, moment, now, shortDuration, words } from "./format.js";
import { badge, changeQuery, empty, howItEnded, isOver, place, queryField, rowLink, section } from "./parts.js";
import { MAX_TICKS, bestFirst, isCounter, isFiniteNumber, numericScale, rounded } from "./scale.js";

/** @typedef {{ job_id: string, name: string, status: string, is_array: boolean, submitted_at: string, completed_at: string | null, tasks: Record<string, number>, spec?: object }} Job */
/** @typedef {{ reason: string, exit_code: number | string | null, signal: number | string | null, message: string | null }} Ending */
/** @typedef {{ task_id: string, index: number, status: string, attempt: number, worker_names: string[], placed_at: string | null, started_at: string | null, ended_at: string | null, ended: Ending | null, parameters?: Record<string, string>, results?: Record<string, string>, results_error?: string | null }} Task */
/** @typedef {Task & { label: string, href: string, jobName?: string, isChosen?: boolean }} Row */
/** @typedef {{ count: number, mean: number | null, std: number | null, min: number | null, max: number | null }} Statistics Of the finite values. */
/** @typedef {{ parameters: Record<string, string | null>, tasks: string[], values: Record<string, Statistics>, best?: Statistics }} Group */
/** @typedef {{ best?: Column, groups?: Group[], warnings: string[] }} Summary `best` has each task's lowest or highest value of a curve. */
/** @typedef {import("./curve_data.js").Curves & Summary} Curves */
/** @typedef {import("./scale.js").Scale} Scale */
/** @typedef {{ items: Task[], next: string | null }} Page */
/** @typedef {Record<string, string | undefined>} Query */
/** @typedef {(change: Record<string, string | number | null>) => string} Link Returns the page's address with a changed query. */
/**
 * @template [T=any] A task or a group.
 * @typedef {object} Column
 * @property {string} id Identifies the column in the page's address.
 * @property {string} name
 * @property {(row: T) => string | undefined} value
 * @property {(row: T, text: string) => unknown} [draw] Returns the content of a cell, if that is not just its value.
 */

const MAX_TASKS = 1000;
/** Maximum number of columns of parameters and results. */
const MAX_COLUMNS = 100;
/** Maximum number of columns from which the user chooses. */
const MAX_CHOICES = 500;
const MAX_JOBS = 20;
const MAX_UNCACHED_TASKS = 50;
const PAGE_ROWS = 25;
/** Bounds on the time between two reads of a job; the first applies while tasks run. A retry or an update can change a task without changing the job's counts. */
const MIN_AGE_MS = 4000;
const MAX_AGE_MS = 60_000;

/** @type {Record<string, Column<Row>>} */
const { JOB, TASK, STATE, DURATION, WORKER, STARTED } = {
  JOB: { id: "job", name: "Job", value: jobOf },
  TASK: { id: "task", name: "Task", value: (task) => String(task.index), draw: (task) => [rowLink(task.href, `Task ${task.label}`), task.jobName && h("span.under", {}, task.jobName)] },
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

/** @typedef {Page & { id: string, index?: string, job?: Job, error?: string }} Target A job or task that is compared, or why it is not. */

/** The view `#/results?jobs=1,2.0,NAME`. */
export const comparison = {
  title: () => "Compare results",
  /** @type {(visit: { query: Query }, signal: AbortSignal) => Promise<unknown>} */
  async read({ query }, signal) {
    const asked = jobIds(query);
    const jobs = await Promise.all(asked.slice(0, MAX_JOBS).map((text) => readTarget(text, signal)));
    // A name means another job for another user, or on another day, so the address gets the ID.
    if (jobs.some(({ id }, at) => id !== asked[at])) location.replace(place("results", { ...query, jobs: asked.map((text, at) => jobs[at]?.id ?? text).join() }));
    // A task can be named both by itself and by its job.
    const tasks = [...new Map(jobs.flatMap(({ items }) => items).map((task) => [task.task_id, task])).values()];
    return { jobs, tasks, curves: await readShownCurves(tasks, query, signal, jobs.filter(({ job }) => job).map(({ id }) => id)) };
  },
  /** @type {(data: { jobs: Target[], tasks: Task[], curves: Curves }, visit: { query: Query }) => unknown[]} */
  draw({ jobs, tasks, curves }, { query }) {
    const names = new Map(jobs.map(({ job }) => [job?.job_id, job?.name]));
    const rows = tasks.map((task) => ({ ...task, label: task.task_id, jobName: names.get(jobOf(task)), href: place(`jobs/${jobOf(task)}`, { task: task.index }) }));
    return [
      h("div.head", {}, h("h1", {}, "Compare results"), queryField("results", query, "jobs", "Jobs, by ID or name")),
      h("div.choices.path", {}, jobs.map(({ id, index, job, next, error }) => {
        if (!job) return h("span.bad", {}, `${id} is left out: ${error}`);
        return h("a", { href: place(`jobs/${job.job_id}`, { task: index }) }, `${index === undefined ? "Job" : "Task"} ${id}: ${job.name}`, next && ` (first ${count(MAX_TASKS)} tasks; its page has the others)`);
      })),
      jobIds(query).length > MAX_JOBS && empty(`Only the first ${MAX_JOBS} are compared. For more, use `, h("code", {}, "drigs results"), "."),
      rows.length > 0 ? results(rows, curves, [JOB, TASK], query, (change) => place("results", { ...query, ...change }))
        : empty("Enter IDs or the names of your jobs, such as 12, 14.3, baseline, or select jobs in ", h("a", { href: place("jobs", { tab: "all" }) }, "the list"), "."),
    ];
  },
};

/**
 * Reads the job or task with this ID or name.
 * @type {(text: string, signal: AbortSignal) => Promise<Target>}
 */
async function readTarget(text, signal) {
  try {
    /** @type {Job} */
    const job = await get(`v1/jobs/${encodeURIComponent(text)}`, signal);
    const index = text === job.name ? undefined : text.match(/[._](\d+)$/)?.[1];
    if (index === undefined) return { id: job.job_id, job, ...await readTasks(job, {}, signal) };
    const id = `${job.job_id}.${index}`;
    const items = await get(`v1/jobs/${id}/tasks`, signal);
    return { id, index, items, next: null, ...(items.length > 0 ? { job } : { error: "there is no such task" }) };
  } catch (/** @type {any} */ error) {
    if (!isPermanent(error)) throw error;
    return { id: text, items: [], next: null, error: error.message };
  }
}

/**
 * Returns up to `MAX_TASKS` tasks in the query's `state`, from its cursor `tasks` on.
 * @type {(job: Job, query: Query, signal: AbortSignal) => Promise<Page>}
 */
export async function readTasks(job, { state: status, tasks: cursor }, signal) {
  const path = `v1/jobs/${job.job_id}/tasks?${new URLSearchParams({ limit: String(MAX_TASKS), ...(status && { status }), ...(cursor && { cursor }) })}`;
  const version = JSON.stringify([job.tasks, job.submitted_at, job.completed_at, job.spec]);
  const cached = cache.get(path);
  const isSame = cached?.version === version;
  if (cached && (isSame || !isOver(job.status)) && performance.now() - cached.at < (isSame && !job.tasks.running ? MAX_AGE_MS : MIN_AGE_MS)) return cached.page;
  const page = await getPage(path, signal);
  if (cache.size > MAX_JOBS) cache.clear();
  if (taskCount(job) > MAX_UNCACHED_TASKS) cache.set(path, { version, at: performance.now(), page });
  return page;
}

/**
 * Reads the groups and best values that the query asks for, and the curves of the rows on the table's current page.
 * @param {Task[]} tasks
 * @param {Query} query
 * @param {AbortSignal} signal
 * @param {string[]} targets The IDs of the jobs or tasks that are ranked and grouped.
 * @returns {Promise<Curves>}
 */
export async function readShownCurves(tasks, query, signal, targets = tasks.map(query.state || query.tasks ? (task) => task.task_id : jobOf)) {
  const jobs = [...new Set(targets)].join();
  const summary = await readSummary(jobs, tasks, query, signal);
  const readable = (/** @type {Task[]} */ some) => some.filter((task) => !isPrivate(task) && task.attempt > 0).slice(0, PAGE_ROWS);
  if (!summary.groups) return { ...summary, ...await readCurves(taskReader(readable(pageOf(tasks, taskKeys(tasks, summary.best), query).rows), query, signal), query) };
  // The first task of each group comes first, since groups may differ in their curves.
  const firsts = new Set(summary.groups.map((group) => group.tasks[0]));
  const list = taskReader(readable([...tasks].sort((a, b) => Number(firsts.has(b.task_id)) - Number(firsts.has(a.task_id)))), query, signal);
  return { ...summary, ...await readCurves(meanReader(jobs, tasks, list, query, signal), query) };
}

/**
 * Asks the controller for the query's `group`, and for the values of its `sort` if that is `min.NAME` or `max.NAME`.
 * @type {(jobs: string, tasks: Task[], query: Query, signal: AbortSignal) => Promise<Summary>}
 */
async function readSummary(jobs, tasks, { sort, group }, signal) {
  const [id, mode, name] = sort?.match(/^(min|max)\.(.+)$/s) ?? [];
  if (tasks.length === 0 || (!id && !group)) return { warnings: [] };
  const { data, error } = await readCached("v1/results", { jobs, group_by: group, ...(id && { [mode]: name }) }, tasks, signal);
  const warnings = [...data?.warnings ?? [], ...(error ? [`cannot ${[id && "rank", group && "group"].filter(Boolean).join(" and ")} the tasks: ${error}`] : [])];
  if (!data) return { warnings };
  /** @type {Map<string, string | undefined>} */
  const texts = new Map(data.tasks.map((/** @type {{ task_id: string, best?: { value: number | null } }} */ task) => [task.task_id, task.best?.value?.toString()]));
  return { warnings, groups: group ? data.groups : undefined, best: id ? { id, name: `${mode}(${name})`, value: (task) => texts.get(task.task_id) } : undefined };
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
  const [chosen, hidden] = [chosenColumns(query), hiddenRows(query)];
  const picked = named.filter(({ id }) => chosen.has(id));
  const shown = (picked.length > 0 ? picked : named).slice(0, MAX_COLUMNS);
  const { groups, best } = curves;
  const [noun, table] = groups ? /** @type {const} */ (["group", groupTable(groups, tasks, shown, best, query)]) : /** @type {const} */ (["task", taskTable(tasks, shown, best, query)]);
  const left = new Set(groups ? groups.filter((it) => hidden.has(groupId(it.parameters))).flatMap((it) => it.tasks) : hidden);
  const plotted = tasks.filter((task) => !left.has(task.task_id));
  return h("div.results", { key: "results" },
    named.length > MAX_COLUMNS && (picked.length === 0 || picked.length > MAX_COLUMNS) && h("p.quiet", {}, `This section covers the first ${MAX_COLUMNS} of ${count(named.length)} parameters and results. For all of them, use `, h("code", {}, "drigs results -o json")),
    [...new Set(tasks.filter(isPrivate).map((task) => task.results_error))].map((notice) => h("p.quiet", {}, capital(notice))),
    rejected.length > 0 && h("div.explanation.failed", {},
      h("p.lead", {}, `${many(rejected.length, "results file")} not fully read`),
      [...new Set(rejected.map((task) => task.results_error))].map((error) =>
        h("p", {}, error, h("span.under", {}, `Task ${rejected.filter((task) => task.results_error === error).map((task) => task.label).join(", ")}`)))),
    (tasks.length > 1 || query.group) && groupChooser([...(xs.includes(JOB) ? ["job"] : []), ...named.map(({ id }) => id.replace(/^\w+\./, ""))], query),
    curvesFigure(table.entries, noun, curves, query, table.page.total > PAGE_ROWS),
    plotted.length < tasks.length && h("p.under", { key: "hidden" },
      `The plots leave out ${many(tasks.length - plotted.length, "hidden task")}. `, h("a.unhide", { href: link({ hide: null }) }, "Show all")),
    tasks.length > 1 && named.length > 0 && figure(plotted, [...parameters.slice(0, MAX_COLUMNS), ...xs], [...values.slice(0, MAX_COLUMNS), DURATION], query, link),
    tasks.length > 1 && bestLinks(curves, query, link),
    curves.warnings.map((text) => h("p.warning", {}, h("strong", {}, "Warning: "), text)),
    named.length > 1 && columnChooser(named, picked),
    sortedTable(table, query, link));
}

/** @typedef {{ columns: Column[], page: ReturnType<typeof pageOf<any>>, entries: import("./curves.js").Entry[] }} Table `entries` has the rows of the page. */

/** @type {(tasks: Row[], shown: Column[], best: Column | undefined, query: Query) => Table} */
function taskTable(tasks, shown, best, query) {
  const page = pageOf(tasks, taskKeys(tasks, best), query);
  const entries = page.rows.map(({ task_id: id, label, jobName, href, parameters }) => ({ id, href, parameters, title: jobName ? `${jobName} (${label})` : `Task ${label}` }));
  return { page, entries, columns: [TASK, STATE, best ?? [], shown, DURATION, WORKER, STARTED].flat() };
}

/**
 * Returns the columns by which tasks can be sorted.
 * @type {(tasks: Task[], best: Column | undefined) => Column[]}
 */
const taskKeys = (tasks, best) => [TASK, STATE, DURATION, WORKER, STARTED, best ?? [], columnsOf(tasks, "parameters"), columnsOf(tasks, "results")].flat();

/**
 * Returns the table of `groups`, with the mean and the spread of the results among `shown`.
 * @type {(groups: Group[], tasks: Row[], shown: Column[], best: Column | undefined, query: Query) => Table}
 */
function groupTable(groups, tasks, shown, best, query) {
  const names = groupNames(query);
  const byId = new Map(tasks.map((task) => [task.task_id, task]));
  /** @type {(group: Group, name: string) => string} */
  const setting = ({ parameters, tasks: [first] }, name) => (name === "job" && byId.get(first)?.jobName ? `${byId.get(first)?.jobName} (${parameters[name]})` : parameters[name] ?? "–");
  /** @type {(column: Column, of: (group: Group) => Statistics | undefined) => Column<Group>} */
  const meanOf = ({ id, name }, of) => ({ id, name, value: (group) => of(group)?.mean?.toString(), draw: (group, text) => meanCell(text, of(group), group.tasks.length, query) });
  /** @type {Column<Group>[]} */
  const columns = [
    { ...TASK, name: "Tasks", value: (group) => String(group.tasks.length), draw: (group, text) => [text, h("span.under.members", {}, group.tasks.map((id) => [h("a", { href: byId.get(id)?.href }, byId.get(id)?.label ?? id), " "]))] },
    ...names.map((name) => /** @type {Column<Group>} */ ({ id: `parameters.${name}`, name, value: (group) => group.parameters[name] ?? undefined, draw: (group) => h("div.value", {}, setting(group, name)) })),
    ...(best ? [meanOf(best, (group) => group.best)] : []),
    ...shown.flatMap((column) => {
      const name = column.id.match(/^results\.(.*)$/s)?.[1];
      return name === undefined || names.includes(name) ? [] : meanOf(column, ({ values }) => (Object.hasOwn(values, name) ? values[name] : undefined));
    }),
  ];
  const page = pageOf(groups, columns, query);
  return { page, columns, entries: page.rows.map((group) => ({ id: groupId(group.parameters), title: names.map((name) => `${name}=${setting(group, name)}`).join(" ") })) };
}

/**
 * Draws a mean with its standard deviation, and says if it covers fewer than all `tasks`.
 * @type {(mean: string, statistics: Statistics | undefined, tasks: number, query: Query) => unknown[]}
 */
function meanCell(mean, statistics, tasks, query) {
  const { count: finite = 0, mean: exact, std = null, min, max } = statistics ?? {};
  const spread = std === null ? "" : ` ± ${query.exact ? std : rounded([String(std)])[0]}`;
  return [
    h("div.value", { title: `Mean ${exact}, standard deviation ${std ?? "–"}, from ${min} to ${max}` }, mean, spread),
    finite < tasks && h("span.under", {}, `${count(finite)} of ${count(tasks)} tasks have a finite value`),
  ];
}

const groupNames = (/** @type {Query} */ query) => [...new Set(query.group?.match(/[^,]+/g))];

/** @type {(names: string[], query: Query) => Element | false} */
function groupChooser(names, query) {
  const chosen = groupNames(query);
  // A comma separates the names in the request.
  const choices = [...new Set([...names.filter((name) => /^[^,]+$/.test(name)).slice(0, MAX_CHOICES), ...chosen])];
  /** @type {(change: (names: string[]) => string[]) => () => void} */
  const set = (change) => () => changeQuery((now) => ({ group: change(groupNames(now)).join(), row: null, hide: null }));
  return choices.length > 0 && h("details.groups", { key: "groups" },
    h("summary", {}, `Group by: ${chosen.join(", ") || "nothing"}`, chosen.length > 0 && h("span.quiet", {}, ". Values are means ± standard deviations.")),
    h("div.periods", {},
      toggleButton("", "Nothing", chosen.length === 0, set(() => [])),
      choices.map((name) => toggleButton(name, name, chosen.includes(name), set((now) => (now.includes(name) ? now.filter((it) => it !== name) : [...now, name]))))));
}

/** @type {(key: string, text: string, isPressed: boolean, onclick: () => void) => Element} */
const toggleButton = (key, text, isPressed, onclick) => h("button.small", { key, type: "button", "aria-pressed": String(isPressed), onclick }, text);

/**
 * Draws the links that sort the table by the best values of the plotted curves.
 * @type {(curves: Curves, query: Query, link: Link) => Element | false}
 */
function bestLinks({ metrics }, query, link) {
  /** @type {(sort: string, order: string | null, text: string) => Element} */
  const choice = (sort, order, text) => h("a", { href: link({ curve: metrics[0].key, sort, order, row: null }), "aria-current": query.sort === sort && "true" }, text);
  return metrics.length > 0 && h("div.best", { key: "best" },
    metrics.map(({ key }) => h("p", {}, "Sort by the ", choice(`min.${key}`, null, "lowest"), " or ", choice(`max.${key}`, "desc", "highest"), ` value of ${key}`)));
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
  return h("details.columns", { key: "columns" },
    h("summary", {}, `Columns: ${picked.length > 0 ? `${count(picked.length)} of ${count(named.length)}` : "all"}`),
    h("div.periods", {},
      toggleButton("all", "All", picked.length === 0, () => changeQuery(() => ({ columns: null }))),
      named.slice(0, MAX_CHOICES).map((column) => toggleButton(column.id, column.name, picked.includes(column), () => toggle(column.id))),
      named.length > MAX_CHOICES && h("span.quiet", {}, `These are the first ${MAX_CHOICES}. For the others, use `, h("code", {}, "drigs results --column"), ".")));
}

/** `PRIVATE` in `src/client/api/results.rs` defines the text. */
const isPrivate = (/** @type {Task} */ task) => task.results_error?.startsWith("the results are private");

/** Commas separate the jobs. Spaces also do between IDs, but a name can contain them. */
const jobIds = (/** @type {Query} */ query) => [...new Set(query.jobs?.split(",").flatMap((text) => (/^[\d\s._]*$/.test(text) ? text.match(/\S+/g) ?? [] : text.trim())))];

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
 * Sorts the rows by the query's column among `keys`, and returns its page of them. The first key leaves them in their order.
 * @type {<T>(all: T[], keys: Column[], query: Query) => { key: Column, isReversed: boolean, start: number, end: number, total: number, rows: T[] }}
 */
function pageOf(all, keys, query) {
  const key = keys.find(({ id }) => id === query.sort) ?? keys[0];
  const isReversed = query.order === "desc";
  const sorted = all.map((row, at) => ({ row, text: key === keys[0] ? String(at) : key.value(row) })).sort((a, b) => compare(a.text, b.text, isReversed));
  const asked = Math.floor(Number(query.row));
  const start = asked > 0 && asked < all.length ? asked : 0;
  const end = Math.min(start + PAGE_ROWS, all.length);
  return { key, isReversed, start, end, total: all.length, rows: sorted.slice(start, end).map(({ row }) => row) };
}

/**
 * Draws one page of the sorted tasks or groups.
 * @type {(table: Table, query: Query, link: Link) => Element[]}
 */
function sortedTable({ columns, entries, page: { key, isReversed, start, end, total, rows } }, query, link) {
  const texts = columns.map((column) => rows.map(column.value));
  // Parameters stay as they were typed.
  const short = texts.map((values, at) => (/^(results|min|max)\./.test(columns[at].id) ? rounded(values) : values));
  /** @type {(column: Column) => Element} */
  const header = (column) => h("th", { key: column.id, scope: "col", "aria-sort": column.id === key.id && (isReversed ? "descending" : "ascending") },
    h("a", { href: link({ sort: column.id, order: column.id === key.id && !isReversed ? "desc" : null, row: null }) }, column.name));
  return [
    h("div.scrolls", { key: "table" }, h("table", { "aria-label": "Results" },
      h("thead", {}, h("tr", {}, columns.map(header))),
      h("tbody", {}, rows.map((task, row) => h("tr", { key: entries[row].id, "aria-current": task.isChosen && "true" }, columns.map(({ draw }, at) => {
        const [exact, text] = [texts[at][row], (query.exact ? texts : short)[at][row]];
        return h("td", {}, text === undefined ? "–" : draw?.(task, text) ?? h("div.value", { title: text !== exact && exact }, text));
      })))))),
    h("nav.pages", { key: "pages", "aria-label": "Pages of results" },
      String(short) !== String(texts) && h("a.exact", { key: "exact", href: link({ exact: query.exact ? null : 1 }) }, query.exact ? "Round values" : "Show exact values"),
      total > PAGE_ROWS && h("span", {}, `${count(start + 1)} to ${count(end)} of ${count(total)}`),
      start > 0 && h("a", { key: "previous", "data-key": "p", href: link({ row: start > PAGE_ROWS ? start - PAGE_ROWS : null }) }, "Previous"),
      end < total && h("a", { key: "next", "data-key": "n", href: link({ row: end }) }, "Next")),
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
