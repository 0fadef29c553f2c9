// The job page's section that says where a task's output files are, and until when.

import { Refusal, get } from "./api.js";
import { h } from "./dom.js";
import { bytes, clockAndAge, many } from "./format.js";
import { isOver, section } from "./parts.js";

/** @typedef {{ job_id: string, is_array: boolean, nodes: number }} Job */
/** @typedef {{ index: number, attempt: number, status: string }} Task */
/** @typedef {{ attempt_id: string, node: number, worker: string, place: string, is_running: boolean, file_count: number, size_bytes: number, expires_at: string | null, detail: string | null }} Output */
/** @typedef {{ key: string, target: string, attempts: Output[] }} Outputs */

/**
 * Asks the task's workers. The page refreshes at every change in the cluster, so `previous` is reused until the task changes.
 * @param {Job} job
 * @param {Task | undefined} task
 * @param {Outputs | null | undefined} previous
 * @param {AbortSignal} signal
 * @returns {Promise<Outputs | null>}
 */
export async function readOutputFiles(job, task, previous, signal) {
  if (!task || (task.attempt < 2 && !isOver(task.status))) return null;
  const target = job.is_array ? `${job.job_id}.${task.index}` : job.job_id;
  const key = `${target} ${task.attempt} ${task.status}`;
  if (previous?.key === key) return previous;
  try {
    /** @type {{ attempts: Output[] }} */
    const { attempts } = await get(`v1/jobs/${target}/output-files`, signal);
    return { key, target, attempts: attempts.filter((it) => !it.is_running && it.place !== "empty" && it.place !== "shared") };
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    return { key: error.status === 429 || error.status >= 500 ? "" : key, target, attempts: [] };
  }
}

/**
 * @param {Job} job
 * @param {Outputs} outputs
 */
export function outputFilesSection(job, { target, attempts }) {
  if (!attempts.length) return null;
  const lines = attempts.map((it) => h("p", { key: `${it.attempt_id} ${it.node}` },
    `Attempt ${it.attempt_id.split(".").pop()}${job.nodes > 1 ? `, node ${it.node}` : ""}: `, whereAndUntil(it)));
  const hint = h("p.quiet", {}, "List them with ", h("code", {}, `drigs artifacts --output-files ${target}`),
    ", and fetch them with ", h("code", {}, `drigs cp ${target}:PATH DEST`));
  return section("Output files", lines, attempts.some((it) => it.place !== "deleted") && hint);
}

/** @param {Output} output */
function whereAndUntil({ place, worker, file_count: count, size_bytes: size, expires_at: until, detail }) {
  if (place === "away") return `unknown, because ${detail}`;
  if (place === "deleted") return `gone, because ${detail}`;
  const amount = `${many(count, "file")} (${bytes(size)}) ${place === "store" ? "in the store" : `on ${worker}`}`;
  if (until) return [`${amount} until `, clockAndAge(until)];
  return place === "store" ? amount : `${amount}, which may delete them at any time`;
}
