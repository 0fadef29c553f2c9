// What several views are made of.

import { h } from "./dom.js";
import { ago, capital, count, many, percent, words } from "./format.js";

/** Where a link within the page leads: `place("jobs", { user: "ada" })`. */
export function place(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== "");
  const search = new URLSearchParams(given).toString();
  return `#/${path}${search && `?${search}`}`;
}

/**
 * Goes to this page with a changed query. `change` gets the current one, which may be newer than what is drawn.
 * @param {(query: Record<string, string | undefined>) => Record<string, string | number | null | undefined>} change
 */
export function changeQuery(change) {
  const [path, search] = location.hash.replace(/^#\/?/, "").split("?");
  const query = Object.fromEntries(new URLSearchParams(search));
  location.hash = place(path, { ...query, ...change(query) });
}

/** A state in words, with a mark of its own shape, so that it does not depend on colours. */
export function badge(state) {
  return h(`span.badge.${state.toLowerCase()}`, {}, words(state));
}

export function meter(part, whole, label) {
  const full = percent(part, whole);
  return h("span.meter", { role: "img", "aria-label": `${label}: ${full} %`, title: `${full} %` }, h("span", { style: { width: `${full}%` } }));
}

export function section(title, ...content) {
  return h("section", { key: title }, h("h2", {}, title), content);
}

export function empty(...text) {
  return h("p.empty", {}, text);
}

/** `columns` are `[title, class]`; a class says from which width on the column is there. */
export function table(label, columns, rows) {
  return h("table", { "aria-label": label },
    h("thead", {}, h("tr", {}, columns.map(([title, name]) => h("th", { class: name, scope: "col" }, title)))),
    h("tbody", {}, rows));
}

/** @param {[string, unknown][]} pairs Names and values. Those without a value are left out. */
export const factList = (pairs) => h("dl.facts", {}, pairs.filter(([, value]) => value).map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));

/**
 * A field that sets `name` in the query of the view at `path`.
 * @type {(path: string, query: Record<string, string | undefined>, name: string, label: string) => Element}
 */
export function queryField(path, query, name, label) {
  const onchange = (/** @type {{ target: HTMLInputElement }} */ event) => (location.hash = place(path, { ...query, [name]: event.target.value.trim() }));
  return h("label", {}, `${label} `, h("input", { key: name, name, value: query[name] ?? "", onchange }));
}

/** The link that opens a row, and that `j` and `k` go to. */
export function rowLink(href, text) {
  return h("a.row", { href, "data-row": true }, text);
}

// These fit one job as well as many.
const WAITS = {
  HELD: "on hold",
  DEPENDENCY: "waiting for dependencies",
  BEGIN_TIME: "begin time not reached",
  QUOTA: "queue or user quota reached",
  ASLEEP: "asleep until the next request",
  MAX_RUNNING: "array at its limit of running tasks",
  BACKOFF: "waiting to retry",
  RESOURCES: "waiting for resources",
  PRIORITY: "other jobs have priority",
  RESERVED: "resources reserved for an older job",
  INFEASIBLE: "fits no worker of this cluster",
  NO_WORKERS: "no worker is ready",
  RECOVERING: "worker unreachable",
  STARTING: "starting",
};

export const whyItWaits = (reason) => WAITS[reason] ?? (reason ? words(reason) : "waiting to be scheduled");

const ENDS = {
  TIMEOUT: "Time limit exceeded",
  OUT_OF_MEMORY_HOST: "Out of memory",
  OUT_OF_MEMORY_GPU: "Out of VRAM",
  VRAM_LIMIT: "Used more VRAM than its share",
  DISK_FULL: "Out of disk space",
  NODE_LOST: "Node lost",
  START_FAILED: "Failed to start",
  GANG_FAILED: "Failed on another node",
  USER: "Cancelled",
  DEPENDENCY_FAILED: "Dependency failed",
};

/** `Out of VRAM, exit code 1` */
export function howItEnded({ reason, exit_code: code, signal }) {
  const why = reason === "EXIT" || reason === "SIGNAL" ? null : ENDS[reason] ?? words(reason);
  return capital([why, signal && `signal ${signal}`, Number(code) && `exit code ${code}`].filter(Boolean).join(", "));
}

const OVER = ["COMPLETED", "FAILED", "CANCELLED"];

export const isOver = (state) => OVER.includes(state);

/** @param {string | undefined} state */
export const isActive = (state) => ["SCHEDULED", "RUNNING", "RECOVERING"].includes(state);

/** An array that runs on may have had tasks that did not complete. */
export const hasFailed = ({ status, ended }) => ended && isOver(status) && status !== "COMPLETED";

/** Where a job is, or why it is nowhere. */
export function whereOrWhy(job) {
  if (hasFailed(job)) return howItEnded(job.ended);
  if (job.is_array && !isOver(job.status) && hasBegun(job.tasks)) return progress(job.tasks);
  if (job.workers?.length) return job.workers.join(", ");
  return isOver(job.status) ? "" : whyItWaits(job.reason);
}

const hasBegun = (tasks) => Object.entries(tasks).some(([state, number]) => number > 0 && !["pending", "queued"].includes(state));

function progress(tasks) {
  const all = Object.values(tasks).reduce((sum, tasks) => sum + tasks, 0);
  const over = tasks.completed + tasks.failed + tasks.cancelled;
  const parts = [`${count(over)} of ${many(all, "task")} finished`, tasks.running && `${count(tasks.running)} running`, tasks.failed && `${count(tasks.failed)} failed`];
  return parts.filter(Boolean).join(", ");
}

/** When the job came to be as it is. */
export function since(job) {
  return ago(job.completed_at ?? job.started_at ?? job.submitted_at);
}

/** `worker-2` before `worker-10`. */
export const byName = (one, other) => one.name.localeCompare(other.name, undefined, { numeric: true });

export const isWell = (worker) => worker.condition === "READY";

/** Whether the GPU's worker is reachable. Only such GPUs count in totals. */
export const isOnline = (gpu) => gpu.state !== "OFFLINE";

/** In percent; `null` where no driver says anything of the GPU. */
export const busyOf = (gpu) => (gpu.used_memory_bytes === null ? null : gpu.utilization_pct);

/** Whether a job could have all of it; a little may be in use by a desktop. */
export const isFree = (gpu, worker) => isWell(worker) && gpu.state === "HEALTHY" && !gpu.held_by.length && gpu.available_memory_bytes >= 0.95 * gpu.total_memory_bytes;

/** The job of an attempt such as `12.0.1`. */
export const jobOf = (attempt) => attempt.split(".")[0];
