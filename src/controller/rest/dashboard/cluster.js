// The controllers, who of them leads, and who did.

import { get } from "./api.js";
import { h } from "./dom.js";
import { ago, count, duration } from "./format.js";
import { seenLeaders } from "./memory.js";
import { badge, byName, factList, place, section, table } from "./parts.js";

const COLUMNS = [["Controller"], ["Role"], ["Reachable"], ["Lag", "number from-medium"], ["Version", "from-medium"], ["State hash", "from-wide"]];

export const title = () => "Cluster";

export async function read(_, signal) {
  const [cluster, events] = await Promise.all([get("v1/cluster", signal), get(`v1/events?jobs=false&limit=${MOST_EVENTS}`, signal)]);
  return { ...cluster, events: events.reverse() };
}

const MOST_EVENTS = 30;

export function draw(cluster, { servedBy }) {
  const { members, generation, cluster_id: id, feature_level: level } = cluster;
  return [
    h("div.head", {}, h("h1", {}, "Cluster")),
    h("p.quiet", {}, cluster.waits_for ? `Waiting for the cluster to form: ${cluster.waits_for}` : reserve(members)),
    table("Controllers", COLUMNS, members.map((member) => row(member, servedBy))),
    section("Machines", machines(members, Object.values(cluster.workers ?? {}).sort(byName))),
    section("Leaders since this tab was opened", h("ol.lines", {}, seenLeaders().map(change))),
    cluster.events.length > 0 && section("Cluster events", h("ol.lines", {}, cluster.events.map(event))),
    section("About", factList([["Cluster", id], ["Generation", generation], ["Feature level", level], ["Term", count(cluster.term)], ["Last log index", cluster.last_log && count(cluster.last_log)]])),
  ];
}

/**
 * Lists the controllers and workers at each address. A controller's address may be a worker's name.
 * @type {(members: { id: number, address: string }[], workers: { name: string, ip_address: string, condition: string }[]) => Element}
 */
function machines(members, workers) {
  const hosts = members.map(({ address }) => address.replace(/^\[|\]?:\d+$/g, "")).map((host) => workers.find(({ name }) => name === host)?.ip_address ?? host);
  const byHost = Map.groupBy(workers, (worker) => worker.ip_address);
  return table("Machines", [["Address"], ["Worker"]], [...new Set([...hosts, ...byHost.keys()])].map((host) => h("tr", { key: host },
    h("td.path", {}, host || "unknown", members.map(({ id }, at) => hosts[at] === host && h("span.under", {}, `Controller ${id}`))),
    h("td.path", {}, byHost.get(host)?.map(({ name, condition }) => h("div", {}, h("a", { href: place("gpus", { worker: name }) }, name), " ", badge(condition))) ?? "–"))));
}

/** How many controllers may be lost. */
function reserve(members) {
  const voters = members.filter((member) => member.role !== "LEARNER").length;
  const spare = Math.floor((voters - 1) / 2);
  if (spare > 0) return `A quorum needs ${voters - spare} of the ${voters} voting controllers.`;
  const needed = voters === 1 ? "Only one controller votes: while it is down" : "Both voting controllers are needed: while one is down";
  return `${needed}, no job can be submitted or started. Three controllers tolerate one failure.`;
}

function row({ id, address, role, reachable, lag, version, state_hash: hash }, here) {
  return h("tr", { key: id },
    h("td.name", {}, `Controller ${id}`, h("span.under", {}, address, id === here && " · serves this page")),
    h("td", {}, badge(role)),
    h("td", {}, reachable === null ? "unknown" : reachable ? "yes" : h("strong.bad", {}, "no")),
    h("td.number.from-medium", {}, lag === null || reachable === false ? "–" : lag ? `${count(lag)} ${lag === 1 ? "entry" : "entries"}` : "0"),
    h("td.from-medium", {}, version ?? "–"),
    h("td.from-wide", {}, h("code", {}, hash?.slice(0, 10) ?? "–")));
}

function event({ happened_at: at, event: what, text }) {
  return h("li", { key: `${at} ${what} ${text}` }, h("p.split", {}, h("span", {}, text), ago(at)), h("p.under", {}, ({ WORKER_SILENT: "worker unreachable", ASKED: "request" }[what] ?? what).toLowerCase().replaceAll("_", " ")));
}

/** `later` is what came after this one: the list is newest first. */
function change({ at, leader, term }, index, changes) {
  const later = changes[index - 1];
  const lasted = later && later.at - at;
  return h("li", { key: at },
    h("p.split", {}, h("span", {}, h("b", {}, leader ? `Controller ${leader}` : "No leader"), leader && ` in term ${count(term)}`), ago(at)),
    lasted > 0 && h("p.under", {}, `For ${lasted < 10_000 ? `${(lasted / 1000).toFixed(1)} s` : duration(lasted)}`));
}
