// The job page's section that shows a task's attempts and their phases on one time axis.

import { getOptional } from "./api.js";
import { h } from "./dom.js";
import { clock, moment, now, shortDuration, words } from "./format.js";
import { howItEnded, isActive, place, section } from "./parts.js";

/** @typedef {{ job_id: string, is_array: boolean, nodes: number, spec: { artifacts?: string[], checkpoint?: { sync?: boolean } } }} Job */
/** @typedef {import("./results.js").Task} Task */
/** @typedef {{ attempt_id: string, worker: string, started_at: string, ended_at: string | null, gpu_seconds_by_phase?: Record<string, number> }} NodeUsage */
/** @typedef {{ key: string, usage: NodeUsage[], events: { event: string, happened_at: string, workers: string[], text: string }[] }} History */

const MAX_ATTEMPTS = 10;
const MAX_AGE_MS = 10_000;
/** The text of an `ENDED` event, which is the only record of why an earlier attempt ended. See `Display` of `EventKind` and `Ending`. */
const ENDING = /: (?<reason>[A-Z_]+)(?: \(signal (?<signal>\d+)\)| \(exit code (?<exit_code>-?\d+)\))?(?:: (?<message>.*?))?(?:; will be retried)?$/s;

/**
 * Reuses `previous` for a while, unless the task has changed.
 * @type {(job: Job, task: Task, previous: History | undefined, signal: AbortSignal) => Promise<History>}
 */
export async function readHistory(job, task, previous, signal) {
  const key = [task.task_id, task.attempt, task.status, Math.floor(performance.now() / MAX_AGE_MS)].join();
  if (previous?.key === key) return previous;
  const [report, events] = await Promise.all([`v1/jobs/${task.task_id}/metrics?limit=1000`, `v1/events?job=${job.job_id}&limit=1000`].map((path) => getOptional(path, signal)));
  return { key, usage: report?.attempts ?? [], events: events ?? [] };
}

/** @type {(job: Job, task: Task, history: History, query: Record<string, string>) => Element} */
export function timelineSection(job, task, history, query) {
  const length = Math.min(task.attempt, MAX_ATTEMPTS);
  const attempts = Array.from({ length }, (_, index) => attemptOf(job, task, task.attempt - length + index + 1, history));
  const times = attempts.flatMap(({ phases }) => phases.flatMap(({ from, to }) => [from, to]));
  const [start, end] = [Math.min(...times), Math.max(...times)];
  const percent = (/** @type {number} */ time) => `${(100 * time) / (end - start)}%`;
  return section(job.is_array ? `Timeline of task ${task.index}` : "Timeline",
    length < task.attempt && h("p.under", {}, `The last ${length} of ${task.attempt} attempts`),
    h("ol.timeline", {}, attempts.map(({ number, workers, ending, phases }) => h("li", { key: number, "aria-current": number === Number(query.attempt ?? task.attempt) && "true" },
      h("div", {},
        h("a", { href: place(`jobs/${job.job_id}`, { ...query, task: task.index, attempt: number }) }, `Attempt ${number}`), workers && ` on ${workers}`,
        h("span.under.ending", { title: ending?.message }, ending ? (ending.reason === "SUCCESS" ? "Completed" : h("span.bad", {}, howItEnded(ending))) : number === task.attempt ? words(task.status) : "Ended")),
      h("div", {},
        h("div.track", {}, phases.map(({ name, from, to }) => h(`span.phase-${name}`, { title: name, style: { left: percent(from - start), width: percent(to - from) } }))),
        h("p.legend", {}, phases.map(({ name, from, to }) => h("span", {}, h(`span.swatch.phase-${name}`, {}), `${name} ${shortDuration(to - from)}`))))))),
    times.length > 0 && h("p.under.number", {}, `${shortDuration(end - start)} in total, from ${clock(start)}`));
}

/**
 * Only a finished attempt with GPUs records where its setup ended. The others have one phase `run` for setup and command.
 * @param {Job} job
 * @param {Task} task
 * @param {number} number
 * @param {History} history
 */
function attemptOf(job, task, number, { usage, events }) {
  const id = `${task.task_id}.${number}`;
  const nodes = usage.filter((it) => it.attempt_id === id);
  const event = events.find((it) => it.event === "ENDED" && it.text.startsWith(`${id} `));
  const latest = number === task.attempt ? task : undefined;
  const isRunning = isActive(latest?.status);
  const closed = isRunning ? now() : moment(event?.happened_at ?? latest?.ended_at ?? NaN);
  const exited = moment(nodes[0]?.ended_at ?? closed);
  const started = moment(nodes[0]?.started_at ?? latest?.started_at ?? exited);
  const { download = 0, setup = 0, command = 0, upload = 0 } = nodes[0]?.gpu_seconds_by_phase ?? {};
  // Milliseconds per GPU second. An attempt can hold several GPUs, or a share of one.
  const scale = setup + command > 0 ? (exited - started) / (setup + command) : 0;
  // Uploads go on after the GPUs are freed. With several nodes, the event also waits for the others' commands.
  const uploaded = job.nodes === 1 && (job.spec.artifacts || job.spec.checkpoint?.sync) && closed > exited ? closed : exited + upload * scale;
  const bounds = [scale ? started - download * scale : moment(latest?.placed_at ?? started), started, started + setup * scale, exited, uploaded];
  return {
    number,
    workers: (event?.workers ?? latest?.worker_names ?? nodes.map((it) => it.worker)).join(", "),
    ending: /** @type {Task["ended"]} */ (isRunning ? null : event?.text.match(ENDING)?.groups ?? latest?.ended),
    phases: ["download", "setup", scale ? "command" : "run", "upload"].map((name, at) => ({ name, from: bounds[at], to: bounds[at + 1] })).filter(({ from, to }) => to > from),
  };
}
