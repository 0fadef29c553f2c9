// The job page's section that lists a task's output files, and says where they are and until when.

import { MAX_DOWNLOAD_BYTES, downloadLink } from "./actions.js";
import { Refusal, describe, get, isPermanent } from "./api.js";
import { h } from "./dom.js";
import { bytes, clockAndAge, count, many } from "./format.js";
import { changeQuery, isOver, section, table } from "./parts.js";

/** @typedef {{ job_id: string, is_array: boolean, nodes: number }} Job */
/** @typedef {{ index: number, attempt: number, status: string }} Task */
/** @typedef {{ path: string, size_bytes: number }} File */
/** @typedef {{ attempt_id: string, node: number, worker: string, place: string, is_running: boolean, file_count: number, size_bytes: number, expires_at: string | null, detail: string | null, files: File[] }} Output */
/** @typedef {{ key: string, until: number, target: string, attempts: Output[], more?: number, note?: string, isUnread?: boolean }} Outputs */
/** @typedef {{ files?: string }} Query `files` is set once the user has asked for all files. */

/** The time after which a list that can change is read again. */
const MAX_AGE_MS = 10_000;

/** @param {Query} query */
export const fileLimit = ({ files }) => (files ? 10_000 : 100);

/** @param {string} text */
export const listAllButton = (text) => h("button.small", { type: "button", onclick: () => changeQuery(() => ({ files: "all" })) }, text);

/**
 * Asks the task's workers, which walk its directory. So `previous` is reused, and a running task is listed only on request.
 * @type {(job: Job, task: Task | undefined, query: Query, previous: Outputs | null | undefined, signal: AbortSignal) => Promise<Outputs | null>}
 */
export async function readOutputFiles(job, task, query, previous, signal) {
  if (!task?.attempt) return null;
  const target = job.is_array ? `${job.job_id}.${task.index}` : job.job_id;
  const key = `${target} ${task.attempt} ${task.status}`;
  if (previous?.key === key && performance.now() < previous.until) return previous;
  /** @type {(canChange: boolean) => Outputs} */
  const listing = (canChange) => ({ key, target, attempts: [], until: canChange ? performance.now() + MAX_AGE_MS : Infinity });
  if (task.attempt < 2 && !isOver(task.status) && !query.files) return { ...listing(false), isUnread: true };
  try {
    /** @type {{ attempts: Output[], more: number }} */
    const { attempts, more } = await get(`v1/jobs/${target}/output-files?limit=${fileLimit(query)}`, signal);
    const canChange = attempts.some((it) => it.place === "away" || (it.is_running && query.files));
    return { ...listing(canChange), attempts: attempts.filter((it) => it.place !== "empty"), more, note: query.files && attempts.every((it) => it.place === "empty") ? "None." : undefined };
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    return { ...listing(!isPermanent(error)), note: error.status === 403 && !query.files ? undefined : describe(error) };
  }
}

/** @type {(job: Job, outputs: Outputs, query: Query) => Element | null} */
export function outputFilesSection(job, { target, attempts, more, note, isUnread }, query) {
  if (isUnread || note) return section("Output files", h("p.quiet", {}, note ?? listAllButton("List the files so far")));
  if (!attempts.length) return null;
  const command = h("code", {}, `drigs artifacts --output-files ${target}`);
  const isCut = attempts.some((it) => it.files.length < it.file_count);
  return section("Output files",
    attempts.map((it) => attemptFiles(job, target, it)),
    isCut && !query.files ? h("p.omitted", {}, listAllButton("List all files")) : (isCut || Boolean(more)) && h("p.omitted", {}, "To list the rest, use ", command));
}

/**
 * Returns a table of `files`, with a link to the address that `href` returns for each.
 * @type {<T extends File>(label: string, files: T[], href: (file: T) => string, note?: (file: T) => unknown) => Element}
 */
export function fileTable(label, files, href, note) {
  return h("div.files", {}, table(label, [["File"], ["Size", "number"]], files.map((file) => {
    const { path, size_bytes: size } = file;
    return h("tr", { key: href(file) },
      h("td.path", {},
        size > MAX_DOWNLOAD_BYTES ? [path, h("span.under", {}, "Too large for the browser; use drigs cp.")] : downloadLink(path, href(file), path.slice(path.lastIndexOf("/") + 1)),
        note?.(file)),
      h("td.number", {}, bytes(size)));
  })));
}

/** @type {(job: Job, target: string, output: Output) => Element} */
function attemptFiles(job, target, output) {
  const { attempt_id: id, node, files, file_count: total } = output;
  const attempt = id.slice(id.lastIndexOf(".") + 1);
  const href = (/** @type {{ path: string }} */ { path }) => `v1/jobs/${target}/output-files/download?${new URLSearchParams({ attempt, node: String(node), path })}`;
  return h("div.attempt", { key: `${id} ${node}` },
    h("p", {}, `Attempt ${attempt}${job.nodes > 1 ? `, node ${node}` : ""}: `, whereAndUntil(output)),
    total > 0 && [
      h("p.quiet", {},
        files.length < total && `Only ${count(files.length)} are listed. `,
        output.size_bytes > MAX_DOWNLOAD_BYTES ? "Use " : [downloadLink("Download the directory", href({ path: "" }), `job-${id}.tar`), ", or use "],
        h("code", {}, `drigs cp --attempt ${attempt}${job.nodes > 1 ? ` --node ${node}` : ""} ${target}:. DIR`)),
      fileTable(`Output files of attempt ${attempt}`, files, href),
    ]);
}

/** @param {Output} output */
function whereAndUntil({ place, worker, file_count: files, size_bytes: size, expires_at: until, detail, is_running: isRunning }) {
  if (place === "away") return `unknown, because ${detail}`;
  if (place === "deleted") return `gone, because ${detail}`;
  if (place === "shared") return `in ${detail} on ${worker}`;
  const amount = `${many(files, "file")} (${bytes(size)}) ${place === "store" ? "in the store" : `on ${worker}`}`;
  if (until) return [`${amount} until `, clockAndAge(until)];
  if (isRunning) return `${amount} so far`;
  return place === "store" ? amount : `${amount}, which may delete them at any time`;
}
