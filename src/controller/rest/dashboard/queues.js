// The queues, and by which rules the cluster decides.

import { get } from "./api.js";
import { h } from "./dom.js";
import { clockAndAge, count, duration, many } from "./format.js";
import { badge, factList, place, rowLink, section, table } from "./parts.js";

const COLUMNS = [["Queue"], ["State"], ["Waiting jobs", "number"], ["Active tasks", "number"], ["Priority", "number from-medium"], ["Weight", "number from-medium"], ["Guaranteed GPUs", "number from-wide"], ["Max GPUs", "number from-wide"]];

const USAGE = [["User"], ["GPU hours", "number"], ["Utilization", "number from-medium"], ["Wasted GPU hours", "number"], ["Queued GPU hours", "number from-medium"], ["CPU hours", "number from-wide"]];

const ORDERS = {
  fifo: "Jobs start in submission order.",
  priority: "Jobs start by priority, then by age.",
  drf: "The queue, and then the user, with the smallest current allocation goes first.",
  "fair-share": "The queue, and then the user, with the least recent usage for its weight goes first.",
  srsf: "The job with the least remaining GPU time starts first.",
  las: "The job that has used the least GPU time starts first.",
};

export const title = () => "Queues";

export async function read(_, signal) {
  const [queues, rules, usage] = await Promise.all([get("v1/queues", signal), get("v1/policy", signal), lately(signal)]);
  const workers = Object.keys(rules.reservations ?? {}).length ? await get("v1/workers", signal) : [];
  return { queues, rules, usage, names: new Map(workers.map((worker) => [worker.worker_id, worker.name])) };
}

const USAGE_EVERY = 60_000;
let known = { at: 0, usage: null };

/** Who used how much in the last 30 days. All controllers are asked for it, so not at every change. */
async function lately(signal) {
  if (Date.now() - known.at > USAGE_EVERY) known = { at: Date.now(), usage: await get("v1/usage", signal) };
  return known.usage;
}

export function draw({ queues, rules: { policy, users = {}, reservations = {} }, usage, names }) {
  return [
    h("div.head", {}, h("h1", {}, "Queues")),
    table("Queues", COLUMNS, queues.map(row)),
    h("p.under", {}, "Waiting jobs have tasks that are queued, held or blocked. Active tasks are starting, running or recovering."),
    usage?.rows.length > 0 && section("Usage in the last 30 days", table("Usage", USAGE, usage.rows.map(used))),
    section("Scheduling policy",
      h("p", {}, `${ORDERS[policy.order] ?? `Order: ${policy.order}.`} Queues of higher priority are served before all others.`),
      factList(facts(policy))),
    Object.keys(users).length > 0 && section("User limits",
      table("Users", [["User"], ["Max GPUs", "number"], ["Weight", "number"]], Object.entries(users).map(([user, { max_gpus: most, weight }]) =>
        h("tr", { key: user }, h("td.name", {}, rowLink(place("jobs", { user }), user)), h("td.number", {}, most ?? "unlimited"), h("td.number", {}, count(weight)))))),
    Object.keys(reservations).length > 0 && section("Reservations", h("ul.lines", {}, Object.entries(reservations).map((it) => booking(it, names)))),
  ];
}

function row({ name, open, waiting_jobs: waiting, active_tasks: active, priority, weight, guaranteed_gpus: own, max_gpus: most }) {
  return h("tr", { key: name },
    h("td.name", {}, rowLink(place("jobs", { queue: name }), name)),
    h("td", {}, badge(open ? "OPEN" : "CLOSED")),
    h("td.number", {}, count(waiting)),
    h("td.number", {}, count(active)),
    h("td.number.from-medium", {}, count(priority)),
    h("td.number.from-medium", {}, count(weight)),
    h("td.number.from-wide", {}, own || "–"),
    h("td.number.from-wide", {}, most ?? "unlimited"));
}

/** Hours, and how busy the GPUs were as far as that was measured. */
function used({ name, gpu_hours_asked: asked, gpu_hours_measured: measured, gpu_hours_used: busy, gpu_hours_wasted: wasted, gpu_hours_waited: waited, cpu_hours: cpus }) {
  return h("tr", { key: name },
    h("td.name", {}, rowLink(place("jobs", { user: name }), name)),
    h("td.number", {}, asked.toFixed(1)),
    h("td.number.from-medium", {}, measured > 0 ? `${Math.round((100 * busy) / measured)} %` : "–"),
    h("td.number", {}, wasted.toFixed(1)),
    h("td.number.from-medium", {}, waited.toFixed(1)),
    h("td.number.from-wide", {}, cpus.toFixed(1)));
}

function facts({ placement, ageing_interval: interval, preemptions }) {
  // The interval is in seconds or milliseconds: `600s`, `1500ms`.
  const ageing = interval && parseInt(interval) * (interval.endsWith("ms") ? 1 : 1000);
  return [
    ["Placement", placement],
    ["Ageing", ageing ? `priority rises by 1 for every ${duration(ageing)} of waiting` : "waiting does not raise a job's priority"],
    ["Preemption", preemptions ? `a preemptible task is stopped ${many(preemptions, "time")} at most` : "disabled"],
  ];
}

function booking([name, { workers, users, starts_at: from, ends_at: until }], names) {
  const named = workers.map((id) => names.get(`w${id}`) ?? `the removed worker w${id}`);
  return h("li", { key: name }, h("b", {}, name), `: ${named.join(", ")} for ${users.join(", ")}, from `, clockAndAge(from), " until ", clockAndAge(until));
}
