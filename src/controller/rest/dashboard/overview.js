// What an operator looks at every morning: is anything wrong, what waits and why, and how busy the machines are.

import { get, getJobs } from "./api.js";
import "./chart.js";
import { h } from "./dom.js";
import { ago, bytesBeside, bytesOf, capital, count, many, moment, words } from "./format.js";
import { byName, empty, howItEnded, isActive, isFree, isOnline, isWell, jobOf, meter, place, rowLink, section, whyItWaits } from "./parts.js";

// There may be many thousands; the newest of them tell what is the matter.
const LOOKED_AT = 500;
const FAILURES = 6;
/** From so many GPUs on, each is drawn smaller: what waits should still be in sight. */
const CROWD = 64;
/** The time between two searches for infeasible jobs, as a multiple of what one takes. */
const SCAN_SPACING = 20;

let known = { until: 0 };

export const title = () => "Overview";

export async function read(_, signal) {
  const jobs = (query) => getJobs({ limit: LOOKED_AT, ...query }, signal);
  const [status, waiting, { jobs: withFailedTasks }, workers, gpus] = await Promise.all([
    get("v1/status", signal),
    jobs({ status: "QUEUED,PENDING" }),
    jobs({ status: "FAILED" }),
    get("v1/workers", signal),
    get("v1/gpus", signal),
  ]);
  const infeasible = waiting.next ? await readInfeasible(signal) : { jobs: waiting.jobs.filter((job) => job.reason === "INFEASIBLE") };
  const failed = withFailedTasks.filter((job) => job.completed_at);
  // They come by when they were submitted, and whoever ran for days fails late.
  failed.sort((one, other) => moment(other.completed_at) - moment(one.completed_at));
  workers.sort(byName);
  return { status, waiting, infeasible, failed: failed.slice(0, FAILURES), workers, gpus };
}

/** This looks at every waiting job, so not at every change. */
async function readInfeasible(signal) {
  if (performance.now() >= known.until) {
    const start = performance.now();
    const found = await getJobs({ reason: "INFEASIBLE", limit: LOOKED_AT }, signal);
    known = { found, until: start + SCAN_SPACING * (performance.now() - start) };
  }
  return known.found;
}

export function draw({ status, waiting, infeasible, failed, workers, gpus }) {
  const troubles = [...status.problems.map(clusterTrouble), ...jobTroubles(infeasible)];
  return [
    h("div.head", {}, h("h1", {}, troubles.length ? `${many(troubles.length, "problem")} found` : "Cluster is healthy")),
    troubles.length > 0 && h("ul.troubles", {}, troubles.map(([href, what, detail]) => h("li", { key: what }, rowLink(href, what), detail && h("span", {}, `: ${detail}`)))),
    figures(status, workers, gpus),
    section("GPUs", gpus.length ? fleet(workers, gpus) : empty("No worker has GPUs. Start one: ", h("code", {}, "drigs-worker --join HOST:7070"))),
    h("div.beside", {},
      h("div", {},
        section("Usage", h("usage-chart")),
        section("Recent failures", failed.length ? h("ul.lines", {}, failed.map(failure)) : empty("No job has failed."))),
      section("Waiting jobs by reason", waiting.jobs.length ? reasons(waiting) : empty("No waiting jobs."))),
  ];
}

function clusterTrouble({ kind, machine, cause, remedy }) {
  const page = { worker: "workers", gpu: "gpus" }[kind] ?? "cluster";
  return [place(page), machine ? `${machine}: ${cause}` : capital(cause), remedy];
}

function jobTroubles({ jobs, next }) {
  return jobs.length ? [[place("jobs", { reason: "INFEASIBLE" }), `${next ? "At least " : ""}${many(jobs.length, "job")} cannot run on any worker`, ""]] : [];
}

function figures(status, workers, gpus) {
  const sum = (list, field) => list.reduce((total, item) => total + (item[field] ?? 0), 0);
  // Like the GPU count, the other totals leave out unreachable workers.
  const reachable = workers.filter((worker) => worker.condition !== "UNREACHABLE");
  const present = gpus.filter(isOnline);
  const vram = sum(present, "total_memory_bytes");
  // Measured use and allocation are different quantities, so the sum never mixes them.
  const online = present.filter((gpu) => gpu.state === "HEALTHY" || gpu.held_by.length > 0);
  const isMeasured = online.every((gpu) => Number.isFinite(gpu.used_memory_bytes));
  const vramUsed = isMeasured ? sum(online, "used_memory_bytes") : sum(online, "total_memory_bytes") - sum(online, "available_memory_bytes");
  const [cpus, cpusUsed] = [sum(reachable, "total_cpus"), sum(reachable, "cpus_used")];
  const { tasks } = status;
  const figure = (name, number, ...rest) => h("div", {}, h("dt", {}, name), h("dd", {}, h("b", {}, number), rest));
  const part = (name, used, total, [number, whole] = [count(used), count(total)]) => figure(name, number, ` of ${whole}`, meter(used, total, name));
  return h("dl.figures", {},
    part("GPUs allocated", status.gpus_used, status.gpus),
    part(isMeasured ? "VRAM in use" : "VRAM allocated", vramUsed, vram, bytesBeside(vramUsed, vram)),
    part("CPUs allocated", cpusUsed, cpus),
    figure("Running", count(tasks.running), h("small", {}, tasks.running === 1 ? "task" : "tasks", tasks.scheduled > 0 && `, ${count(tasks.scheduled)} starting`, tasks.recovering > 0 && `, ${count(tasks.recovering)} recovering`)),
    figure("Waiting", count(tasks.queued), h("small", {}, tasks.queued === 1 ? "task" : "tasks", tasks.pending > 0 && `, and ${count(tasks.pending)} held or blocked`)));
}

/** Every GPU of every machine: how full it is, and whether it is well. */
function fleet(workers, gpus) {
  return h(gpus.length > CROWD ? "ul.fleet.crowd" : "ul.fleet", {}, workers.filter((worker) => worker.gpus).map((worker) =>
    h("li", { key: worker.name },
      h("a.machine", { href: place("gpus", { worker: worker.name }) }, worker.name, !isWell(worker) && `, ${workerState(worker)}`),
      h("span.tanks", {}, gpus.filter((gpu) => gpu.worker === worker.name).map((gpu) => tank(gpu, worker))))));
}

const workerState = (worker) => words(worker.condition).toLowerCase();

function toWhom(gpu, worker, job) {
  if (job) return `allocated to job ${job}`;
  if (!isWell(worker)) return `unavailable while its worker is ${workerState(worker)}`;
  return isFree(gpu, worker) ? "free" : "unavailable";
}

function tank(gpu, worker) {
  const { device_id: device, total_memory_bytes: total, used_memory_bytes: measured, available_memory_bytes: free, held_by: holders, state } = gpu;
  const used = measured ?? total - free;
  const job = holders.length && jobOf(holders[0]);
  const closed = !isWell(worker) && !job;
  const text = `${device} of ${worker.name}, ${state.toLowerCase()}: ${bytesOf(used, total)} of VRAM ${Number.isFinite(measured) ? "in use" : "allocated"}, ${toWhom(gpu, worker, job)}`;
  return h(`a.tank.${state.toLowerCase()}${job ? ".held" : ""}${closed ? ".closed" : ""}`, { key: device, href: job ? place(`jobs/${job}`) : place("gpus", { worker: worker.name }), title: text, "aria-label": text },
    h("span", { style: { height: `${(100 * used) / total}%` } }));
}

function reasons({ jobs: waiting, next }) {
  const groups = Map.groupBy(waiting, (job) => (job.reason || !isActive(job.status) ? whyItWaits(job.reason) : "partly running"));
  const largestFirst = [...groups].sort(([, one], [, other]) => other.length - one.length);
  return [
    h("ul.lines", {}, largestFirst.map(([reason, jobs]) => {
      const oldest = jobs.at(-1);
      const tasks = jobs.reduce((sum, job) => sum + job.tasks.queued + job.tasks.pending, 0);
      return h("li", { key: reason },
        h("p.split", {}, h("b", {}, capital(reason)), `${many(jobs.length, "job")}, ${many(tasks, "task")}`),
        h("p.under", {}, "Oldest: ", rowLink(place(`jobs/${oldest.job_id}`), oldest.name || `job ${oldest.job_id}`), ` by ${oldest.user}, `, ago(oldest.submitted_at)));
    })),
    next && h("p.quiet", {}, `Based on the newest ${count(waiting.length)} waiting jobs.`),
  ];
}

function failure(job) {
  return h("li", { key: job.job_id },
    h("p.split", {}, h("span", {}, rowLink(place(`jobs/${job.job_id}`), job.name || `job ${job.job_id}`), ` by ${job.user}`), ago(job.completed_at)),
    job.ended && h("p.under", {}, howItEnded(job.ended), job.ended.message && `: ${job.ended.message}`));
}
