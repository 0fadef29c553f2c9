// The job page's section that plots what one attempt used.

import { getOptional } from "./api.js";
import { h } from "./dom.js";
import { bytes, duration, many, shortDuration } from "./format.js";
import { section } from "./parts.js";

/** @typedef {{ job_id: string, cpus: number, memory: number, gpus: number }} Job */
/** @typedef {{ index: number, attempt: number }} Task */
/** @typedef {{ milli_cpus: number | null, memory_mib: number | null, vram_mib: number | null, gpu_percent: number | null }} Sample */
/** @typedef {{ cpu_seconds: number | null, peak_memory_bytes: number | null, peak_vram_bytes: number | null, gpu_utilization_percent: number | null }} Summary */
/** @typedef {Summary & { attempt_id: string, node: number, worker: string, ended_at: string | null, series?: { step_ms: number, samples: Sample[] } }} NodeUsage */
/** @typedef {{ attempts: NodeUsage[], total: Summary & { gpu_seconds_by_phase?: Record<string, number> }, more: number }} Report */
/**
 * @typedef {object} Measure
 * @property {string} name
 * @property {keyof Sample} field
 * @property {string | null} summary The figure for the whole attempt, or null if it was not measured.
 * @property {number} allocated The amount that the job requested, in the unit of the samples, or 0 if it requested none.
 * @property {(value: number) => string} format
 */

const WIDTH = 1000;
const HEIGHT = 100;
const MAX_NODES = 64;
const MIB = 2 ** 20;

/**
 * Reads the measurements of one attempt of `task`, by default its latest. Returns null if there are none.
 * @param {Job} job
 * @param {Task | undefined} task
 * @param {string | undefined} attempt
 * @param {AbortSignal} signal
 * @returns {Promise<Report | null>}
 */
export async function readMetrics(job, task, attempt, signal) {
  if (!task?.attempt) return null;
  const query = new URLSearchParams({ attempt: attempt ?? String(task.attempt), series: "true", limit: String(MAX_NODES) });
  const report = await getOptional(`v1/jobs/${job.job_id}.${task.index}/metrics?${query}`, signal);
  return report?.attempts.length > 0 ? report : null;
}

/**
 * @param {Job} job
 * @param {Report} report
 * @returns {Element}
 */
export function metricsSection(job, { attempts: nodes, total, more }) {
  const measured = measures(job, total).filter(({ summary }) => summary !== null);
  const phases = total.gpu_seconds_by_phase;
  const isRunning = nodes.some((node) => node.ended_at === null);
  const lines = nodes.length > 1 ? `, one line for each of ${more ? "the first " : ""}${many(nodes.length, "node")}` : ` on ${nodes[0].worker}`;
  return section("Resource usage",
    h("p.under", {}, `Attempt ${nodes[0].attempt_id}${lines}`),
    phases && h("p.under", {}, `Allocated GPU time: ${["download", "setup", "command", "upload"].map((name) => `${name} ${shortDuration(1000 * phases[name])}`).join(", ")}`),
    measured.length > 0
      ? h("div.metrics", {}, measured.map((measure) => figure(measure, nodes)))
      : h("p.quiet", {}, isRunning ? "No measurements yet." : "The worker reported no measurements."));
}

/**
 * @param {Job} job
 * @param {Summary} total
 * @returns {Measure[]}
 */
function measures(job, { cpu_seconds: cpu, peak_memory_bytes: memory, peak_vram_bytes: vram, gpu_utilization_percent: gpu }) {
  /** @type {(mebibytes: number) => string} */
  const size = (mebibytes) => bytes(mebibytes * MIB);
  return [
    { name: "GPU utilization", field: "gpu_percent", summary: gpu === null ? null : `${gpu} % on average`, allocated: 100, format: (value) => `${value} %` },
    { name: "VRAM per GPU", field: "vram_mib", summary: vram === null ? null : `${bytes(vram)} at peak`, allocated: 0, format: size },
    { name: "CPUs", field: "milli_cpus", summary: cpu === null ? null : `${shortDuration(1000 * cpu)} of CPU time`, allocated: 1000 * job.cpus, format: (value) => String(Number((value / 1000).toFixed(2))) },
    { name: "Memory", field: "memory_mib", summary: memory === null ? null : `${bytes(memory)} at peak`, allocated: job.memory / MIB, format: size },
  ];
}

/**
 * Draws a measure's summary and, if the attempt ran long enough to have a series, its plot.
 * @param {Measure} measure
 * @param {NodeUsage[]} nodes
 * @returns {Element}
 */
function figure({ name, field, summary, allocated, format }, nodes) {
  const lines = nodes.flatMap(({ series }) => (series ? [{ step: series.step_ms, values: series.samples.map((sample) => sample[field]) }] : []));
  const span = Math.max(0, ...lines.map(({ step, values }) => step * values.length));
  const top = Math.max(1, allocated, ...lines.flatMap(({ values }) => values.map((value) => value ?? 0)));
  return h("figure", { key: field },
    h("figcaption", {}, `${name} `, h("strong", {}, summary)),
    span > 0 && [
      h("div.plot", {},
        h("span.top", {}, format(top)), h("span.bottom", {}, "0"),
        h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${name} over time` },
          h("line.grid", { x1: 0, x2: WIDTH, y1: HEIGHT / 2, y2: HEIGHT / 2 }),
          lines.map(({ step, values }) => h("path", { d: steps(values, (WIDTH * step) / span, top) })))),
      h("p.axis", {}, h("span", {}, "start"), h("span", {}, duration(span))),
    ]);
}

/**
 * Returns an SVG path with one horizontal step for each value, and a gap for each missing one.
 * @param {(number | null)[]} values
 * @param {number} width The width of one step.
 * @param {number} top The value at the top of the plot.
 * @returns {string}
 */
function steps(values, width, top) {
  return values.map((value, index) => {
    if (value === null) return "";
    const y = (HEIGHT * (1 - value / top)).toFixed(1);
    const start = (values[index - 1] ?? null) === null ? `M${(index * width).toFixed(1)} ${y}` : `V${y}`;
    return `${start}H${((index + 1) * width).toFixed(1)}`;
  }).join("");
}
