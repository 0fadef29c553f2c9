// One job: what it prints, why it waits or how it ended, its tasks, and what was asked for.

import { actionButton } from "./actions.js";
import { get, post } from "./api.js";
import { question, say, warn } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, capital, clockAndAge, count, duration, many, moment, now, shortDuration } from "./format.js";
import { listShown } from "./jobs.js";
import { metricsSection, readMetrics } from "./metrics.js";
import "./output.js";
import { badge, factList, hasFailed, howItEnded, isOver, place, section, whyItWaits } from "./parts.js";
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
  // The page shows the task asked for, or the first that failed, or the first that has any output; then it stays with that one.
  const failed = !asked.length && job.is_array && isOver(job.status) && job.tasks.failed > 0 && !query.state ? await get(`v1/jobs/${id}/tasks?status=FAILED&limit=1`, signal) : [];
  const chosen = asked[0] ?? failed[0] ?? [...job.task_list, ...tasks.items].find((it) => it.started_at || it.ended);
  visit.task = chosen?.index;
  const [taskExplanation, outputFiles, artifacts, checkpoint, service, metrics, history, curves] = await Promise.all([
    job.is_array && chosen && chosen.status !== "RUNNING" && !isOver(chosen.status) && get(`v1/jobs/${chosen.task_id}/explain`, signal),
    readOutputFiles(job, chosen, query, visit.outputFiles, signal),
    readArtifacts(job, chosen, query, visit.artifacts, signal),
    readCheckpoint(job, chosen, signal),
    readService(job, signal),
    readMetrics(job, chosen, query.attempt, signal),
    chosen?.attempt ? readHistory(job, chosen, visit.history, signal) : undefined,
    readShownCurves(tasks.items, query, signal),
  ]);
  Object.assign(visit, { outputFiles, artifacts, history });
  return { job, explanation, taskExplanation, tasks, chosen, outputFiles, artifacts, checkpoint, service, metrics, history, curves };
}

export function draw({ job, explanation, taskExplanation, tasks, chosen, outputFiles, artifacts, checkpoint, service, metrics, history, curves }, { query }, refresh) {
  return [
    h("p.crumbs", {}, h("a", { href: listShown(), "data-key": "Escape" }, "Jobs"), ` / ${job.job_id}`),
    h("div.head", {}, h("h1", {}, job.name || `Job ${job.job_id}`, " ", badge(job.status)), actions(job, chosen, query, refresh)),
    h("pre.command.wraps", { tabindex: 0, "aria-label": "Command" }, commandOf(jobFileOf(job.spec).execution)),
    explanationOf(job, explanation, tasks.items),
    taskExplanation && h("div.explanation.queued", { key: "task" }, whyWaiting(`Task ${chosen.index}: `, taskExplanation)),
    history && timelineSection(job, chosen, history, query),
    tasksSection(job, tasks, curves, chosen, query),
    h("div.beside", { key: "columns" },
      chosen && h("div", {},
        outputOf(job, chosen, query),
        metrics && metricsSection(job, metrics),
        checkpoint && checkpointSection(checkpoint),
        artifacts && artifactsSection(job, artifacts, query),
        outputFiles && outputFilesSection(job, outputFiles, query)),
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

function whyWaiting(who, { reason, lines = [], ahead, earliest_start: start, start_basis: basis }) {
  return [
    h("p.lead", {}, capital(who + whyItWaits(reason))),
    h("ul", {}, lines.map((line) => h("li", {}, capital(line)))),
    ahead !== null && h("p", {}, ahead ? `${many(ahead, "job")} ${ahead === 1 ? "is" : "are"} ahead in the queue.` : "This job is first in the queue."),
    start && h("p", {}, `${START_LABELS[basis ?? "NOT_BEFORE"]}: `, clockAndAge(start), "."),
  ];
}

function explanationOf(job, explanation, listed) {
  const { ended, status, tasks } = job;
  const waiting = tasks.queued + tasks.pending;
  const text = [];
  if (hasFailed(job)) text.push(h("p.lead", {}, howItEnded(ended)), ended.message && h("p", {}, ended.message));
  if (!isOver(status) && (status !== "RUNNING" || waiting > 0)) {
    const others = status === "RUNNING" ? `${many(waiting, "task")} not started: ` : "";
    text.push(whyWaiting(others, { ...explanation, reason: job.reason ?? explanation.reason }));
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
    h("div.choices", {},
      job.is_array && h("span", {}, `Task ${task.index}`),
      job.is_array && isOver(task.status) && rerunButtons(job, task, query),
      attempts.length > 1 && select("Attempt", "attempt", attempts, attempt),
      parts > 1 && select(capital(part), part, ["all", ...Array(parts).keys()], number),
      parts > MAX_MERGED_PARTS && number === "all" && h("span", {}, `Showing the first ${MAX_MERGED_PARTS} ${part}s`)),
    task.attempt === 0
      ? h("p.quiet", {}, isOver(task.status) ? "This task never started." : "This task has not started.")
      : h("job-output", { key: [task.task_id, attempt, number].join("."), task: `${job.job_id}.${task.index}`, attempt, ...(number === "all" ? { parts } : { [part]: number }) }));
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

function actions(job, chosen, query, refresh) {
  const { job_id: id, status, tasks } = job;
  const button = (text, path, confirm, name) => actionButton({
    text,
    subject: `job ${id}`,
    confirm,
    send: async () => {
      say((await post(`v1/jobs/${id}/${path}`)).message);
      await refresh();
    },
  }, name);
  const unsuccessful = tasks.failed + tasks.cancelled;
  const confirmRequeue = () => question({
    title: `Requeue job ${id}?`,
    text: job.is_array
      ? `This restarts ${many(unsuccessful, "task")} that failed or ${unsuccessful === 1 ? "was" : "were"} cancelled, and discards their results. Completed tasks are kept.`
      : "The job starts again, and its results are discarded. To keep them, use Rerun.",
    yes: "Requeue",
    danger: true,
  });
  const confirmCancel = () => question({
    title: `Cancel job ${id}?`,
    text: `${job.name}, submitted by ${job.user}. ${status === "RUNNING" ? "Running tasks get the stop signal and are killed after the grace period." : "The job will be removed from the queue."}`,
    yes: "Cancel the job",
    no: "Keep the job",
    danger: true,
  });
  return h("div.actions", {},
    isOver(status) && rerunButtons(job, job.is_array ? undefined : chosen, query),
    isOver(status) && unsuccessful > 0 && button("Requeue", "requeue?status=FAILED,CANCELLED", confirmRequeue),
    !isOver(status) && [
      job.held_by ? button("Release", "release") : tasks.queued + tasks.pending > 0 && button("Hold", "hold"),
      button("Cancel", "cancel", confirmCancel, "button.danger"),
    ]);
}

/** The idempotency key of each rerun that has not succeeded, so that repeating one whose answer was lost makes no second job. */
const rerunKeys = new Map();

/** The buttons that submit `task` again, or without one, the whole job. */
function rerunButtons(job, task, query) {
  const isPart = job.is_array && task;
  const [noun, target] = isPart ? ["task", task.task_id] : ["job", job.job_id];
  const submit = async (parameters) => {
    const path = `v1/jobs/${target}/rerun?${new URLSearchParams(parameters)}`;
    if (!rerunKeys.has(path)) rerunKeys.set(path, crypto.getRandomValues(new Uint32Array(4)).join("-"));
    const { job_id: id, message, warnings } = await post(path, { body: "{}", headers: { "Idempotency-Key": rerunKeys.get(path) } });
    rerunKeys.delete(path);
    if (warnings.length) warn(message, ...warnings.map((warning) => `${capital(warning)}.`));
    else say(message);
    location.hash = place(`jobs/${id}`);
  };
  const button = (verb, text, send, field) => actionButton({
    text: isPart ? `${verb} task` : verb,
    subject: isPart ? target : `job ${target}`,
    confirm: () => question({ title: `${verb} ${noun} ${target}?`, text: `${text} The original keeps its output and results.`, field, yes: verb }),
    send,
  }, isPart ? "button.small" : "button");
  const attemptField = task?.attempt > 1 && { label: "Attempt to continue, if several have left files", type: "number", value: query.attempt };
  return [
    button("Rerun", "A new job starts from the beginning, with the same files and settings.", () => submit({})),
    job.started_at && button("Resume", `A new job continues from the files and the checkpoint that this ${noun} has left.`,
      (attempt) => submit({ resume: true, ...(attemptField && attempt && { attempt }) }), attemptField || undefined),
  ];
}
