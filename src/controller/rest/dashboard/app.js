// The page: which view is shown, when it is read again, and the keys.

import * as cluster from "./cluster.js";
import { help, say } from "./dialog.js";
import { h, patch } from "./dom.js";
import { many, now } from "./format.js";
import * as gpus from "./gpus.js";
import * as job from "./job.js";
import * as jobs from "./jobs.js";
import { follow } from "./live.js";
import { rememberLeader } from "./memory.js";
import * as overview from "./overview.js";
import { place } from "./parts.js";
import * as queues from "./queues.js";
import { datasets, services } from "./remote.js";
import { comparison } from "./results.js";
import * as workers from "./workers.js";

/** In the order of the keys 1 to 8. Each view has a `title`, says what it must `read`, and how to `draw` that. */
const VIEWS = { "": overview, jobs, workers, gpus, queues, cluster, services, datasets };

// Under load something changes all the time; nobody reads faster than this.
const READ_AGAIN_AFTER = 1000;
// How busy and how warm GPUs are is no change of the cluster's.
const READ_ANYWAY_AFTER = 5000;

const main = document.getElementById("main");

/** What `live` told last. */
let news = { link: "connecting" };
let visit = { stop: new AbortController() };

function open() {
  visit.stop.abort();
  const [path, search] = location.hash.replace(/^#\/?/, "").split("?");
  const [name, id] = path.split("/");
  const stop = new AbortController();
  const query = Object.fromEntries(new URLSearchParams(search));
  const isNew = visit.path !== path;
  visit = { path, name, id, query, stop, isNew, view: id ? job : { ...VIEWS, results: comparison }[name] ?? overview };
  document.title = `${visit.view.title(visit)} · DRIGS`;
  drawNavigation();
  if (isNew) {
    main.setAttribute("aria-busy", "true");
    scrollTo(0, 0);
  }
  refresh();
}

/** Reads and draws what is shown; once more where something changed meanwhile. */
async function refresh() {
  const shown = visit;
  if (shown.isReading) {
    shown.isStale = true;
    return;
  }
  shown.isReading = true;
  do {
    shown.isStale = false;
    try {
      shown.data = await shown.view.read(shown, shown.stop.signal);
      shown.refusal = null;
    } catch (error) {
      shown.refusal = error;
    }
    if (shown !== visit) return;
    draw();
    await new Promise((resolve) => setTimeout(resolve, READ_AGAIN_AFTER));
  } while (shown.isStale && shown === visit);
  shown.isReading = false;
}

function draw() {
  const { view, data, refusal } = visit;
  visit.servedBy = news.answered_by;
  const isDenied = refusal?.status >= 400 && refusal.status < 500;
  // While nobody can answer, what was known last stays.
  if (isDenied) patch(main, [h("h1", {}, refusal.status === 404 ? "Not found" : "Request rejected"), h("p.empty", {}, refusal.message), h("a", { href: place("") }, "Back to overview")]);
  else if (data) patch(main, view.draw(data, visit, refresh));
  else patch(main, [h("h1", {}, view.title(visit)), h("p.empty", {}, refusal.status ? refusal.message : "The controller is unreachable.")]);
  main.removeAttribute("aria-busy");
  if (isFinding) find();
  // What had the focus may have gone with the view before.
  if (visit.isNew && document.activeElement === document.body) main.focus({ preventScroll: true });
  visit.isNew = false;
}

function hear(latest) {
  const hasChanged = latest.link !== news.link || latest.applied !== news.applied || latest.leader !== news.leader;
  news = { ...latest, status: latest.status ?? news.status };
  if (latest.link !== "gone" && rememberLeader(latest.leader ?? null, latest.term, now()) && latest.leader) say(`Controller ${latest.leader} is now the leader.`);
  drawLink();
  drawNavigation();
  if (hasChanged) refresh();
}

function drawNavigation() {
  const tasks = news.status?.tasks;
  const notes = { jobs: tasks && many(tasks.running + tasks.queued, "task") };
  patch(document.getElementById("nav"), Object.entries(VIEWS).map(([name, view]) =>
    h("a", { key: name, href: place(name), "aria-current": visit.name === name && "page" }, view.title(visit), notes[name] && h("span.note", { title: "Running and queued tasks" }, notes[name]))));
}

function drawLink() {
  const { link, leader, answered_by: here } = news;
  const away = link === "gone" || !leader;
  patch(document.getElementById("link"), [
    h(`span.lamp.${away ? "off" : "on"}`, {}),
    h("a", { href: place("cluster"), title: link === "polling" ? "Polling every second because the event stream is unavailable" : "" },
      link === "gone" ? "Disconnected" : leader ? `Leader: controller ${leader}` : "No leader"),
    !away && h("small", {}, here === leader ? "Connected to the leader" : `Connected to controller ${here}`),
  ]);
  const notice = document.getElementById("notice");
  notice.hidden = !away;
  patch(notice, link === "gone"
    ? [h("b", {}, "This controller is unreachable."), " Jobs keep running. This page shows the last known state and reconnects automatically. You can also open the dashboard on another controller."]
    : [h("b", {}, "The cluster has no leader."), " Running jobs continue, but no job can be submitted or started until a majority of the controllers is connected."]);
}

function press(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
  const { key, target } = event;
  if (target.matches("input, select, textarea")) {
    if (key === "Escape") target.blur();
    return;
  }
  const action = KEYS[key] ?? (/^[1-8]$/.test(key) ? () => (location.hash = place(Object.keys(VIEWS)[key - 1])) : null);
  if (!action) return;
  event.preventDefault();
  action();
}

const KEYS = {
  "/": find,
  j: () => step(1),
  k: () => step(-1),
  n: () => follows("n"),
  p: () => follows("p"),
  Escape: () => (follows("Escape") ? null : document.activeElement.blur()),
  "?": help,
};

/** Presses what the view has for this key. */
function follows(key) {
  const target = main.querySelector(`[data-key="${key}"]`);
  target?.click();
  return target;
}

let isFinding = false;

/** In the list of jobs, as soon as it is there. */
function find() {
  const field = main.querySelector("input[type=search]");
  field?.select();
  isFinding = !field;
  if (isFinding && visit.view !== jobs) location.hash = place("jobs");
}

function step(by) {
  const rows = [...main.querySelectorAll("[data-row]")];
  const at = rows.indexOf(document.activeElement.closest("tr, li")?.querySelector("[data-row]") ?? document.activeElement);
  const next = rows[at < 0 ? (by > 0 ? 0 : rows.length - 1) : Math.min(Math.max(at + by, 0), rows.length - 1)];
  next?.focus();
  next?.scrollIntoView({ block: "nearest" });
}

addEventListener("hashchange", open);
addEventListener("keydown", press);
// What a controller refuses is said, whichever button asked for it.
addEventListener("unhandledrejection", ({ reason }) => reason?.status && say(reason.message));
document.getElementById("help").addEventListener("click", help);
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
setInterval(() => document.hidden || refresh(), READ_ANYWAY_AFTER);
open();
follow(hear);
