// The job page's sections for a job's artifacts and its service, and the views of all services and datasets.

import { MAX_DOWNLOAD_BYTES, downloadLink, followOnce } from "./actions.js";
import { Refusal, get, isPermanent, post } from "./api.js";
import { h } from "./dom.js";
import { ago, capital, clockAndAge, many } from "./format.js";
import { fileLimit, fileTable, listAllButton } from "./output_files.js";
import { badge, empty, factList, isOver, place, queryField, section, table } from "./parts.js";

/** @typedef {{ job_id: string, status: string, is_array: boolean, nodes: number, spec: { artifacts?: string[], checkpoint?: { sync?: boolean }, service?: { name: string } } }} Job */
/** @typedef {{ index: number, attempt: number, status: string }} Task */
/** @typedef {{ path: string, type: string, size_bytes: number, attempt: number, node: number }} Artifact */
/** @typedef {{ key: string, target: string, files: Artifact[], more?: boolean, note?: string }} Listing */
/** @typedef {{ name: string, user: string, ready: number, running: number, problem: string | null, urls: string[], jobs: string[], shared: boolean, asleep?: boolean, models?: string[] }} Service */
/** @typedef {{ owner: string, name: string, version: number, source: string, shared: boolean, created_at: string }} Dataset */
/** @typedef {{ query: Record<string, string> }} Visit */

export const services = {
  title: () => "Services",
  read: (/** @type {Visit} */ _, /** @type {AbortSignal} */ signal) => get("v1/services", signal),
  draw: (/** @type {Service[]} */ list) => [
    h("div.head", {}, h("h1", {}, "Services")),
    list.length === 0 && empty("No services. Start one: ", h("code", {}, "drigs submit --service NAME -- COMMAND")),
    list.map((service) => serviceSection(service, `${service.user}/${service.name}`)),
  ],
};

export const datasets = {
  title: () => "Datasets",
  read: (/** @type {Visit} */ { query: { user } }, /** @type {AbortSignal} */ signal) => get(`v1/datasets?${new URLSearchParams(user ? { user } : {})}`, signal),
  draw: (/** @type {Dataset[]} */ list, /** @type {Visit} */ { query }) => [
    h("div.head", {}, h("h1", {}, "Datasets"), queryField("datasets", query, "user", "User")),
    h("p.quiet", {}, `${query.user ? `${query.user}'s` : "Your"} datasets, and shared ones. Admins can enter another user.`),
    list.length === 0 ? empty("No datasets. Create one: ", h("code", {}, "drigs dataset create NAME DIR")) : table("Datasets", [["Dataset"], ["Access"], ["Created", "number"]], list.map((it) => h("tr", {},
      h("td.path", {}, `${it.owner}/${it.name}@${it.version}`, h("span.under", {}, it.source)),
      h("td", {}, it.shared ? "Shared" : "Private"),
      h("td.number", {}, ago(it.created_at))))),
  ],
};

/**
 * Lists a task's artifacts. The page refreshes at every change in the cluster, so `previous` is reused until the task changes.
 * @param {Job} job
 * @param {Task | undefined} task
 * @param {Visit["query"]} query
 * @param {Listing | null | undefined} previous
 * @param {AbortSignal} signal
 * @returns {Promise<Listing | null>}
 */
export async function readArtifacts(job, task, query, previous, signal) {
  if (!job.spec.artifacts || !task) return null;
  const target = job.is_array ? `${job.job_id}.${task.index}` : job.job_id;
  const key = `${target} ${task.attempt} ${task.status}`;
  if (previous?.key === key) return previous;
  if (!isOver(task.status)) return { key, target, files: [], note: "Artifacts are stored when the task ends." };
  try {
    /** @type {{ artifacts: Artifact[], next_offset: number | null }} */
    const page = await get(`v1/jobs/${target}/artifacts?limit=${fileLimit(query)}`, signal);
    return { key, target, files: page.artifacts.filter(({ type }) => type === "file"), more: page.next_offset !== null };
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    return { key: isPermanent(error) ? key : "", target, files: [], note: capital(error.message) };
  }
}

/**
 * Returns when the task's synced checkpoint was stored, or null if the job has no sync or the user may not know.
 * @param {Job} job
 * @param {Task | undefined} task
 * @param {AbortSignal} signal
 * @returns {Promise<{ stored_at?: string } | null>}
 */
export async function readCheckpoint(job, task, signal) {
  if (!job.spec.checkpoint?.sync || !task) return null;
  try {
    return await get(`v1/jobs/${job.job_id}.${task.index}/artifacts?kind=checkpoint&limit=1`, signal);
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    return null;
  }
}

/** @param {{ stored_at?: string }} checkpoint */
export function checkpointSection({ stored_at: at }) {
  return section("Checkpoint", at ? h("p", {}, "Stored ", clockAndAge(at)) : h("p.quiet", {}, "None is stored."));
}

/**
 * Returns the URLs and readiness of the job's service, unless the job has none or has finished.
 * @param {Job} job
 * @param {AbortSignal} signal
 */
export async function readService({ spec: { service }, status, job_id: id }, signal) {
  if (!service || isOver(status)) return undefined;
  return (await get("v1/services", signal)).find((/** @type {Service} */ { jobs }) => jobs.includes(id));
}

/**
 * @param {Job} job
 * @param {Listing} listing
 * @param {Visit["query"]} query
 */
export function artifactsSection(job, { target, files, more, note }, query) {
  if (!files.length && !more) return section("Artifacts", h("p.quiet", {}, note ?? "The task stored no files."));
  const download = `v1/jobs/${target}/artifacts/download`;
  const fits = !more && files.reduce((sum, file) => sum + file.size_bytes, 0) <= MAX_DOWNLOAD_BYTES;
  return section("Artifacts",
    h("p.quiet", {}, fits ? [downloadLink("Download all", download, `job-${target}.tar`), ", or use "] : "Download all with ", h("code", {}, `drigs cp ${target}:. DIR`)),
    fileTable("Artifacts", files,
      ({ path, attempt, node }) => `${download}?${new URLSearchParams({ path, attempt: String(attempt), node: String(node) })}`,
      ({ node }) => job.nodes > 1 && h("span.under", {}, `Node ${node}`)),
    more && h("p.omitted", {}, "Only the first files are listed. ", !query.files && listAllButton("List all files")));
}

/** @param {Service} service */
export function serviceSection({ name, user, ready, running, problem, urls, jobs, shared, asleep, models }, title = "Service") {
  const signInAndOpen = followOnce(urls[0], `Cannot open the service ${name}.`, async () => {
    const { url } = await post(`v1/services/${encodeURIComponent(user)}/${name}/session`);
    window.open(url, "_blank", "noopener");
  });
  return section(title, factList([
    ["Name", urls.length > 0 ? h("a.service", { href: urls[0], rel: "noopener", onclick: signInAndOpen }, name) : name],
    ["Ready", [asleep ? badge("ASLEEP") : `${ready} of ${many(running, "running task")}`, problem && h("span.under", {}, capital(problem))]],
    ["URL", urls.length > 0 ? urls.map((url) => h("div.path", {}, url)) : "No controller runs a service gateway."],
    ["Models", models?.join(", ")],
    ["Access", shared ? "Shared" : "Private"],
    ["Jobs", jobs.map((id) => [h("a", { href: place(`jobs/${id}`) }, id), " "])],
  ]));
}
