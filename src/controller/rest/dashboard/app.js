// The page: which view is shown, when it is read again, and the keys.

import { Refusal, describe, get, isPermanent } from "./api.js";
import * as cluster from "./cluster.js";
import { help, say } from "./dialog.js";
import { h, patch } from "./dom.js";
import { ago, many, now } from "./format.js";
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
import { canSignOut, signIn, signOut } from "./session.js";
import * as workers from "./workers.js";

/** In the order of the keys 1 to 8. Each view has a `title`, says what it must `read`, and how to `draw` that. */
const VIEWS = { "": overview, jobs, workers, gpus, queues, cluster, services, datasets };

// Under load something changes all the time; nobody reads faster than this.
const READ_AGAIN_AFTER = 1000;
// How busy and how warm GPUs are is no change of the cluster's.
const READ_ANYWAY_AFTER = 5000;

/** A page whose read takes longer says that it is not live. */
const LATE_AFTER = 6000;

const [main, nav, link, notice, accountBox] = ["main", "nav", "link", "notice", "account"].map((id) => document.getElementById(id));

/** What `live` told last. */
let news = null;
let account = null;
let taskCounts = null;
let isReadingFrame = false;
let visit = { stop: new AbortController() };

function open() {
  visit.stop.abort();
  const [path, search] = location.hash.replace(/^#\/?/, "").split("?");
  const [name, id] = path.split("/");
  const stop = new AbortController();
  const query = Object.fromEntries(new URLSearchParams(search));
  const isNew = visit.path !== path;
  visit = { path, name, id, query, stop, isNew, reads: 0, drawn: 0, view: id ? job : { ...VIEWS, results: comparison }[name] ?? overview };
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
    const start = performance.now();
    readFrame();
    await readAndDraw(shown);
    // A slow read, such as a search of all jobs, gets a longer rest.
    await new Promise((resolve) => setTimeout(resolve, Math.min(Math.max(READ_AGAIN_AFTER, performance.now() - start), READ_ANYWAY_AFTER)));
  } while ((shown.isStale || (shown.failure && !isPermanent(shown.failure))) && shown === visit);
  shown.isReading = false;
}

/** An action calls this beside `refresh`, so a read can be overtaken by a later one. */
async function readAndDraw(shown) {
  const [number, at] = [++shown.reads, now()];
  const late = setTimeout(() => {
    shown.isLate = true;
    drawLink();
  }, LATE_AFTER);
  const outcome = await shown.view.read(shown, shown.stop.signal).then((data) => ({ data, readAt: at, failure: null }), (failure) => ({ failure }));
  clearTimeout(late);
  if (shown !== visit || number < shown.drawn) return;
  Object.assign(shown, outcome, { drawn: number, isLate: false });
  if (shown.failure && isPermanent(shown.failure)) shown.data = null;
  try {
    draw();
  } catch (error) {
    shown.failure = error;
    reportError(error);
  }
  drawLink();
}

/** Reads what stands beside every view. The view's own read reports a failure. */
async function readFrame() {
  if (isReadingFrame) return;
  isReadingFrame = true;
  const [status, caller] = await Promise.all([get("v1/status"), account ?? get("v1/whoami")].map((it) => Promise.resolve(it).catch(() => null)));
  isReadingFrame = false;
  [taskCounts, account] = [status?.tasks ?? taskCounts, caller ?? account];
  drawNavigation();
}

function draw() {
  const { view, data, failure } = visit;
  visit.servedBy = news?.id;
  // While nobody can answer, what was known last stays.
  if (data) patch(main, view.draw(data, visit, () => readAndDraw(visit)));
  else if (isPermanent(failure)) patch(main, [h("h1", {}, failure.status === 404 ? "Not found" : "Request rejected"), h("p.empty", {}, failure.message), h("a", { href: place("") }, "Back to overview")]);
  else patch(main, [h("h1", {}, view.title(visit)), h("p.empty", {}, describe(failure))]);
  main.removeAttribute("aria-busy");
  if (isFinding) find();
  // What had the focus may have gone with the view before.
  if (visit.isNew && document.activeElement === document.body) main.focus({ preventScroll: true });
  visit.isNew = false;
}

function hear(latest) {
  const hasChanged = ["isGone", "applied", "leader"].some((field) => latest[field] !== news?.[field]);
  news = latest;
  if (!latest.isGone && rememberLeader(latest.leader ?? null, latest.term, now()) && latest.leader) say(`Controller ${latest.leader} is now the leader.`);
  drawLink();
  if (hasChanged) refresh();
}

function drawNavigation() {
  const notes = { jobs: taskCounts && many(taskCounts.running + taskCounts.queued, "task") };
  patch(nav, Object.entries(VIEWS).map(([name, view]) =>
    h("a", { key: name, href: place(name), "aria-current": visit.name === name && "page" }, view.title(visit), notes[name] && h("span.note", { title: "Running and queued tasks" }, notes[name]))));
  patch(accountBox, [
    account && h("p", { title: account.credential }, h("b", {}, account.user ?? account.job_owner), " ", h("small", {}, account.role)),
    account && h("a", { href: place("jobs", { tab: "all", user: account.job_owner }) }, "My jobs"),
    h("button.small", { key: "session", type: "button", onclick: canSignOut ? signOut : () => signIn(false) }, canSignOut ? "Sign out" : "Sign in"),
  ]);
}

/** Returns the state's name, a heading and an explanation if the page is not live. */
function whyNotLive() {
  const { failure, isLate } = visit;
  if (news?.isGone) return ["Disconnected", "This controller is unreachable.", "Jobs keep running. This page reconnects automatically. You can also open the dashboard on another controller."];
  if (news && !news.leader) return ["No leader", "The cluster has no leader.", "Running jobs continue, but no job can be submitted or started until a majority of the controllers is connected."];
  if (failure && !isPermanent(failure)) return ["Not live", "This page is not live.", `${failure instanceof Refusal ? describe(failure) : "It could not be updated."} It keeps trying.`];
  return isLate ? ["Not live", "This page is not live.", "It is waiting for the controller."] : [];
}

function drawLink() {
  const [state, heading, text] = whyNotLive();
  patch(link, (state || news) && [
    h(`span.lamp.${state ? "off" : "on"}`, {}),
    h("a", { href: place("cluster") }, state ?? `Leader: controller ${news.leader}`),
    !state && h("small", {}, news.id === news.leader ? "Connected to the leader" : `Connected to controller ${news.id}`),
  ]);
  notice.hidden = !state;
  patch(notice, state ? [h("b", {}, heading), ` ${text}`, visit.data && [" Last update: ", ago(visit.readAt), "."]] : []);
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
document.addEventListener("visibilitychange", () => document.hidden || refresh());
document.getElementById("help").addEventListener("click", help);
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
setInterval(() => document.hidden || refresh(), READ_ANYWAY_AFTER);
open();
follow(hear);
