// One job: what it prints, why it waits or how it ended, its tasks, and what was asked for.

import { get, post } from "./api.js";
import { question, say } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, capital, clockAndAge, count, duration, many, moment, now, shortDuration } from "./format.js";
import { listShown } from "./jobs.js";
import { metricsSection, readMetrics } from "./metrics.js";
import "./output.js";
import { badge, factList, hasFailed, howItEnded, isActive, isOver, place, section, whyItWaits } from "./parts.js";
import { outputFilesSection, readOutputFiles } from "./output_files.js";
import { artifactsSection, checkpointSection, readArtifacts, readCheckpoint, readService, serviceSection } from "./remote.js";
import { readShownCurves, readTasks, tasksSection } from "./results.js";
import { readHistory, timelineSection } from "./timeline.js";
import { yaml } from "./yaml.js";

const MAX_MERGED_PARTS = 64;
/** Entries of `env` that each submission captures anew. The settings summarize them, so exported secrets are never on the screen. */
const SESSION_ENTRY = /^DRIGS_(UMASK$|VIRTUAL_ENV$|CONDA_PREFIX$|EXPORT_)/;

export const title = ({ id }) => `Job ${id}`;

export async function read(visit, signal) {
  const { id, query, task = query.task } = visit;
  const [job, explanation, asked] = await Promise.all([
    get(`v1/jobs/${id}`, signal),
    get(`v1/jobs/${id}/explain`, signal),
    task === undefined ? [] : get(`v1/jobs/${id}.${task}/tasks`, signal),
  ]);
  const tasks = await readTasks(job, query, signal);
  // The output shown is that of the task asked for, or of the first that has any; then it stays with that one.
  const chosen = asked[0] ?? [...job.task_list, ...tasks.items].find((it) => it.started_at || it.ended);
  visit.task = chosen?.index;
  const [outputFiles, artifacts, checkpoint, service, metrics, history, curves] = await Promise.all([
    readOutputFiles(job, chosen, visit.outputFiles, signal),
    readArtifacts(job, chosen, visit.artifacts, signal),
    readCheckpoint(job, chosen, signal),
    readService(job, signal),
    readMetrics(job, chosen, query.attempt, signal),
    chosen?.attempt ? readHistory(job, chosen, visit.history, signal) : undefined,
    readShownCurves(tasks.items, query, signal),
  ]);
  Object.assign(visit, { outputFiles, artifacts, history });
  return { job, explanation, tasks, chosen, outputFiles, artifacts, checkpoint, service, metrics, history, curves };
}

export function draw({ job, explanation, tasks, chosen, outputFiles, artifacts, checkpoint, service, metrics, history, curves }, { query }, refresh) {
  return [
    h("p.crumbs", {}, h("a", { href: listShown(), "data-key": "Escape" }, "Jobs"), ` / ${job.job_id}`),
    h("div.head", {}, h("h1", {}, job.name || `Job ${job.job_id}`, " ", badge(job.status)), actions(job, refresh)),
    h("pre.command.wraps", { tabindex: 0, "aria-label": "Command" }, commandOf(jobFileOf(job.spec).execution)),
    explanationOf(job, explanation, tasks.items),
    history && timelineSection(job, chosen, history, query),
    tasksSection(job, tasks, curves, chosen, query),
    h("div.beside", { key: "columns" },
      chosen && h("div", {},
        outputOf(job, chosen, query),
        metrics && metricsSection(job, metrics),
        checkpoint && checkpointSection(checkpoint),
        artifacts && artifactsSection(job, artifacts),
        outputFiles && outputFilesSection(job, outputFiles)),
      h("div", { key: "about" }, service && serviceSection(service), section("About", about(job)))),
  ];
}

/**
 * The command as it was typed. `ScriptCommand` in the core defines how a command contains a submitted script.
 * @param {{ entrypoint?: string | string[], args?: string[], env: Record<string, string> }} execution
 */
function commandOf({ entrypoint = [], args = [], env: { DRIGS_SCRIPT: path } }) {
  const quoted = (/** @type {string[]} */ words) => words.map((word) => (/^[\w@%+=:,./{}-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");
  if (typeof entrypoint === "string") return entrypoint.trimEnd() + (args.length ? `\n(arguments: ${quoted(args)})` : "");
  const words = [...entrypoint, ...args];
  if (!path || path === "-" || !words.slice(1, 3).includes("-c")) return quoted(words);
  return quoted([path, ...words.slice(words[2]?.startsWith("f=$(mktemp) && printf") ? words.indexOf("/dev/fd/3") + 1 : words.indexOf("-c") + 3)]);
}

const START_LABELS = {
  TIME_LIMITS: "Estimated start, based on time limits",
  EARLIER_RUN_TIMES: "Estimated start, based on time limits and earlier run times",
  NOT_BEFORE: "Expected to start not before",
};

function explanationOf(job, { lines = [], ahead, earliest_start: start, start_basis: basis }, listed) {
  const { ended, reason, status, tasks } = job;
  const text = [];
  if (hasFailed(job)) text.push(h("p.lead", {}, howItEnded(ended)), ended.message && h("p", {}, ended.message));
  if (reason || (!isOver(status) && status !== "RUNNING")) {
    const others = status === "RUNNING" && `${many(tasks.queued + tasks.pending, "task")} not started: `;
    text.push(h("p.lead", {}, others || "", others ? whyItWaits(reason) : capital(whyItWaits(reason))));
    text.push(h("ul", {}, lines.map((line) => h("li", {}, capital(line)))));
    if (ahead !== null) text.push(h("p", {}, ahead ? `${many(ahead, "job")} ${ahead === 1 ? "is" : "are"} ahead in the queue.` : "This job is first in the queue."));
    if (start) text.push(h("p", {}, `${START_LABELS[basis ?? "NOT_BEFORE"]}: `, clockAndAge(start), "."));
  } else {
    // The lines of a waiting job include its warnings.
    const isShownWithTasks = (/** @type {string} */ warning) => listed.some((task) => task.results_error && warning.endsWith(`: ${task.results_error}`));
    text.push(...(job.warnings ?? []).filter((warning) => !isShownWithTasks(warning)).map((warning) => h("p.warning", {}, h("strong", {}, "Warning: "), warning)));
  }
  return text.length > 0 && h(`div.explanation.${status.toLowerCase()}`, {}, text);
}

function outputOf(job, task, query) {
  const [part, parts] = outputParts(job);
  const { attempt = task.attempt, [part]: number = "all" } = query;
  const attempts = Array.from({ length: task.attempt }, (_, index) => index + 1);
  const show = (change) => place(`jobs/${job.job_id}`, { ...query, task: task.index, ...change });
  const select = (label, name, values, value) =>
    h("label", {}, `${label} `, h("select", { value, onchange: (event) => (location.hash = show({ [name]: event.target.value })) }, values.map((it) => h("option", { value: it }, it))));
  return section("Output",
    h("div.choices", { "data-ended": !isActive(task.status) || Number(attempt) < task.attempt },
      job.is_array && h("span", {}, `Task ${task.index}`),
      attempts.length > 1 && select("Attempt", "attempt", attempts, attempt),
      parts > 1 && select(capital(part), part, ["all", ...Array(parts).keys()], number),
      parts > MAX_MERGED_PARTS && number === "all" && h("span", {}, `Showing the first ${MAX_MERGED_PARTS} ${part}s`)),
    task.attempt === 0 && isOver(task.status) ? h("p.quiet", {}, "This task never started.") : h("job-output", { key: [task.task_id, attempt, number].join("."), task: `${job.job_id}.${task.index}`, attempt, ...(number !== "all" && { [part]: number }) }));
}

/** The kind and number of a job's outputs. Ranks that a launcher starts share the output of their node. */
function outputParts({ spec: { execution, distribution }, nodes, gpus }) {
  if (execution?.backend !== "DISTRIBUTED" || ["torchrun", "command"].includes(distribution?.launcher)) return ["node", nodes];
  return ["rank", distribution?.launcher ? distribution.world_size : Math.max(gpus, nodes)];
}

/** The job file, with a shell `entrypoint` as the string that it was made from. */
function jobFileOf(spec) {
  const [shell, , launcher, , script, name, ...args] = spec.execution?.entrypoint ?? [];
  const isShell = shell === "/bin/sh" && name === "entrypoint" && launcher.startsWith("command -v bash");
  const env = Object.fromEntries(Object.entries(spec.execution?.env ?? {}).filter(([variable]) => !SESSION_ENTRY.test(variable)));
  return { name: spec.name, ...spec, execution: { ...spec.execution, env, ...(isShell && { entrypoint: script, args }) } };
}

function about(job) {
  const started = moment(job.started_at);
  const ran = started && (moment(job.completed_at) ?? now()) - started;
  const each = job.nodes > 1 ? ` on each of ${job.nodes} nodes` : "";
  const env = job.spec.execution?.env ?? {};
  const exported = Object.keys(env).filter((name) => name.startsWith("DRIGS_EXPORT_")).length;
  const facts = [
    ["User", h("a", { href: place("jobs", { tab: "all", user: job.user }) }, job.user)],
    ["Queue", h("a", { href: place("jobs", { queue: job.queue }) }, job.queue)],
    ["Resources", [job.gpus_per_node && many(job.gpus_per_node, "GPU"), many(job.cpus, "CPU"), job.memory && `${bytes(job.memory)} of memory`].filter(Boolean).join(", ") + each],
    ["Workers", job.workers.length > 0 && job.workers.map((worker, index) => [index > 0 && ", ", h("a", { href: place("gpus", { worker }) }, worker)])],
    ["GPUs", !job.is_array && job.allocation?.assigned_device_ids?.join(", ")],
    ["Submitted", clockAndAge(job.submitted_at)],
    ["Earliest start", job.spec.begin && clockAndAge(job.spec.begin)],
    ["Started", job.started_at && clockAndAge(job.started_at)],
    ["Ended", job.completed_at && clockAndAge(job.completed_at)],
    [!job.is_array && job.task_list[0]?.attempt > 1 ? "Last attempt" : "Run time", ran > 0 && `${shortDuration(ran)}${job.time_limit ? ` of ${duration(job.time_limit * 1000)}` : ""}`],
    ["Dependency file", job.spec.project_file],
    ["Datasets", job.spec.datasets?.length > 0 && job.spec.datasets.map((dataset) => h("div", {}, dataset))],
    ["Results from", job.spec.results],
    ["Minimum CUDA", job.spec.resources?.min_cuda],
    ["Git commit", job.spec.git_commit && [h("code", { title: job.spec.git_commit }, job.spec.git_commit.slice(0, 12)), job.spec.git_dirty && h("span.under", {}, "With uncommitted changes")]],
    ["Held by", job.held_by],
    ["Depends on", job.waits_for?.length > 0 && job.waits_for.map((id) => h("a", { href: place(`jobs/${id}`) }, `${id} `))],
  ];
  const settings = [
    ["Priority", count(job.priority)],
    ["Script", env.DRIGS_SCRIPT],
    ["Submit directory", env.DRIGS_SUBMIT_DIR],
    ["Virtual env", env.DRIGS_VIRTUAL_ENV],
    ["Conda env", env.DRIGS_CONDA_PREFIX],
    ["Umask", env.DRIGS_UMASK],
    ["Exported", exported > 0 && many(exported, "variable")],
  ];
  return [factList(facts), h("details", {}, h("summary", {}, "Job file and settings"), factList(settings), h("pre.spec.wraps", {}, yaml(jobFileOf(job.spec))))];
}

function actions(job, refresh) {
  const act = (action) => async () => {
    const { message } = await post(`v1/jobs/${job.job_id}/${action}`);
    say(message);
    refresh();
  };
  const cancel = async () => {
    const what = job.status === "RUNNING" ? "Running tasks get the stop signal and are killed after the grace period." : "The job will be removed from the queue.";
    if (await question({ title: `Cancel job ${job.job_id}?`, text: `${job.name}, submitted by ${job.user}. ${what}`, yes: "Cancel the job", no: "Keep the job", danger: true })) await act("cancel")();
  };
  const button = (text, onclick, name = "button") => h(name, { type: "button", key: text, onclick }, text);
  return h("div.actions", {},
    isOver(job.status) && job.status !== "COMPLETED" && button("Requeue", act("requeue")),
    job.held_by && button("Release", act("release")),
    ["QUEUED", "PENDING"].includes(job.status) && !job.held_by && button("Hold", act("hold")),
    !isOver(job.status) && button("Cancel", cancel, "button.danger"));
}
