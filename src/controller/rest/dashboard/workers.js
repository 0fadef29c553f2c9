// The machines that run jobs.

import { actionButton } from "./actions.js";
import { get, post } from "./api.js";
import { question, say } from "./dialog.js";
import { h } from "./dom.js";
import { ago, bytesOf, count, many } from "./format.js";
import { badge, byName, empty, isWell, meter, place, rowLink, table } from "./parts.js";

const COLUMNS = [["Worker"], ["State"], ["GPUs", "from-medium"], ["CPUs", "from-medium"], ["Memory", "from-medium"], ["Tasks", "number from-medium"], ["Last heartbeat", "number from-wide"], [""]];

export const title = () => "Workers";

export async function read(_, signal) {
  return (await get("v1/workers", signal)).sort(byName);
}

export function draw(workers, _, refresh) {
  const hasVersions = new Set(workers.map((worker) => worker.version)).size > 1;
  const well = workers.filter(isWell).length;
  return [
    h("div.head", {}, h("h1", {}, "Workers"), workers.length > 0 && h("p.quiet", {}, `${well} of ${workers.length} ready`)),
    workers.length
      ? table("Workers", COLUMNS, workers.map((worker) => row(worker, hasVersions, refresh)))
      : empty("No worker has joined. On each machine: ", h("code", {}, "drigs-worker --join HOST:7070")),
  ];
}

function row(worker, hasVersions, refresh) {
  const { name, hostname, condition: state, reason, version, labels, ephemeral, owner, running } = worker;
  const marks = [hostname !== name && hostname, ...Object.entries(labels ?? {}).map(([label, value]) => `${label}=${value}`), ephemeral && "ephemeral", owner && `only for ${owner}`, hasVersions && `version ${version}`];
  const used = (part, whole, text, label) => (whole ? [text, meter(part, whole, label)] : "–");
  return h("tr", { key: name },
    h("td.name", {}, rowLink(place("gpus", { worker: name }), name), h("span.under", {}, marks.filter(Boolean).join(" · ")),
      worker.gpus > 0 && h("span.under.until-medium", {}, `${worker.gpus_used} of ${many(worker.gpus, "GPU")} allocated`)),
    h("td", {}, badge(state), reason && h("span.under", {}, reason)),
    h("td.from-medium", {}, used(worker.gpus_used, worker.gpus, `${worker.gpus_used} of ${worker.gpus}`, "GPUs allocated")),
    h("td.from-medium", {}, used(worker.cpus_used, worker.total_cpus, `${count(worker.cpus_used)} of ${count(worker.total_cpus)}`, "CPUs allocated")),
    h("td.from-medium", {}, used(worker.memory_used, worker.total_memory_bytes, bytesOf(worker.memory_used, worker.total_memory_bytes), "Memory allocated")),
    h("td.number.from-medium", {}, count(running)),
    // A new leader counts from its election, so only the reason has the true age of an unreachable worker's heartbeat.
    h("td.number.from-wide", {}, state === "UNREACHABLE" ? "–" : ago(worker.last_heartbeat, "not yet")),
    h("td.number", {}, action(worker, refresh)));
}

function action({ name, condition: state, running }, refresh) {
  const act = async (what, done) => {
    await post(`v1/workers/${encodeURIComponent(name)}/${what}`);
    say(done);
    await refresh();
  };
  const button = (text, send, confirm) => actionButton({ text, subject: name, send, confirm }, "button.small");
  if (state === "DRAINING" || state === "DRAINED") return button("Resume", () => act("resume", `${name} accepts tasks again.`));
  if (state === "UNREACHABLE") {
    return button("Forget", () => act("forget", `${name} was removed.`), () => question({
      title: `Forget ${name}?`,
      text: `Its tasks are requeued immediately. Make sure that the machine is off: if it is only unreachable, they will run twice.${running ? ` The worker had ${many(running, "task")}.` : ""}`,
      yes: "Forget the worker",
      danger: true,
    }));
  }
  return button("Drain", (reason) => act(`drain?${new URLSearchParams({ reason })}`, `${name} is draining.`), () => question({
    title: `Drain ${name}?`,
    text: "The worker gets no new tasks. Running tasks continue.",
    field: { label: "Reason (visible to all users)" },
    yes: "Drain",
  }));
}
