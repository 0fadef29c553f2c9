// Every GPU by machine: how full, how busy, how warm, whose, and whether it is well.

import { get } from "./api.js";
import { h } from "./dom.js";
import { bytes, bytesOf, clockAndAge, count } from "./format.js";
import { badge, busyOf, byName, empty, isFree, isOnline, isWell, jobOf, place, rowLink } from "./parts.js";

export const title = () => "GPUs";

export async function read(_, signal) {
  const [gpus, workers, jobs] = await Promise.all([
    get("v1/gpus", signal),
    get("v1/workers", signal),
    get("v1/jobs?status=RUNNING&limit=1000&spec=false", signal),
  ]);
  workers.sort(byName);
  return { gpus, workers, jobs: new Map(jobs.map((job) => [job.job_id, job])) };
}

export function draw({ gpus, workers, jobs }, { query }) {
  const shown = workers.filter((worker) => worker.gpus && (!query.worker || worker.name === query.worker));
  const online = gpus.filter(isOnline);
  const held = online.filter((gpu) => gpu.held_by.length).length;
  const offline = gpus.length - online.length;
  return [
    h("div.head", {}, h("h1", {}, "GPUs"), gpus.length > 0 && h("p.quiet", {}, `${count(held)} of ${count(online.length)} allocated`, offline > 0 && `, and ${count(offline)} offline`, query.worker && [", only ", query.worker, " shown. ", h("a", { href: place("gpus") }, "Show all")])),
    gpus.length > 0 && legend(),
    shown.length === 0 && empty("No GPUs found."),
    shown.map((worker) => machine(worker, gpus.filter((gpu) => gpu.worker === worker.name), jobs)),
  ];
}

function legend() {
  const mark = (name, text) => h("li", {}, h(`span.swatch.${name}`, {}), text);
  return h("ul.legend", { "aria-label": "VRAM" }, mark("jobs", "used by jobs"), mark("foreign", "used by other processes"), mark("given", "allocated, unused"), mark("free", "free"));
}

function machine(worker, gpus, jobs) {
  const models = Map.groupBy(gpus, (gpu) => gpu.model_name);
  return h("section.machine", { key: worker.name },
    h("h2", {}, worker.name, !isWell(worker) && badge(worker.condition), h("small", {}, [...models].map(([model, list]) => `${list.length} × ${model}`).join(", "))),
    h("ul.cards", {}, gpus.map((gpu) => card(gpu, worker, jobs))));
}

function card(gpu, worker, jobs) {
  const { device_id: device, state, reason, vram_guard: guard } = gpu;
  const told = [[busyOf(gpu), "% busy"], [gpu.temperature_celsius, "°C"], [gpu.power_usage_watts, "W"]].filter(([value]) => Number.isFinite(value));
  return h(`li.card.${state.toLowerCase()}`, { key: device, title: gpu.uuid },
    h("h3", {}, device, state !== "HEALTHY" && badge(reason?.startsWith("waiting: ") ? "WAITING" : state)),
    reason && h("p.reason", {}, reason),
    vram(gpu),
    told.length > 0 && h("p.told", {}, told.map(([value, unit]) => h("span", {}, `${value} ${unit}`))),
    h("p.owner", {}, gpu.held_by.length ? gpu.held_by.map((attempt) => owner(jobOf(attempt), jobs)) : isFree(gpu, worker) ? "Free" : "Unavailable"),
    (gpu.foreign_programs ?? []).map(({ account, program, since }) => h("p.under", {}, `Outside DRIGS: ${account}'s ${program} since `, clockAndAge(since))),
    guard?.startsWith("UNENFORCED") && h("p.under", {}, `VRAM limits are not enforced${guard.slice("UNENFORCED".length)}`));
}

function vram({ total_memory_bytes: total, available_memory_bytes: available, used_memory_bytes: measured, foreign_memory_bytes: foreign }) {
  const used = measured ?? 0;
  const strangers = Math.min(foreign ?? 0, used);
  const given = total - available - strangers;
  const idle = Math.min(Math.max(given - (used - strangers), 0), total - used);
  const part = (name, size) => size > 0 && h(`span.${name}`, { key: name, style: { width: `${(100 * size) / total}%` } });
  // Without a driver that measures, all that is known is what was given out.
  const text = Number.isFinite(measured) ? bytesOf(used, total) : `${bytesOf(given, total)} allocated`;
  return [
    h("div.vram", { role: "img", "aria-label": `VRAM: ${text}` }, part("jobs", used - strangers), part("foreign", strangers), part("given", idle)),
    h("p.sizes", {}, text, strangers > 0 && h("span.strangers", {}, `${bytes(strangers)} by other processes`)),
  ];
}

function owner(id, jobs) {
  const job = jobs.get(id);
  return h("span", { key: id }, rowLink(place(`jobs/${id}`), job?.name || `job ${id}`), job && ` ${job.user}`);
}
