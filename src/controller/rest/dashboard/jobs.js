// The list of jobs: a page at a time, however many there are.

import { getJobs } from "./api.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { badge, empty, place, rowLink, since, table, whereOrWhy } from "./parts.js";

const PAGE = 100;
const FILTERS = ["user", "queue", "reason", "search"];

const TABS = {
  active: ["Active", { active: true }],
  running: ["Running", { status: "RUNNING" }],
  queued: ["Queued", { status: "QUEUED" }],
  pending: ["Held or blocked", { status: "PENDING" }],
  failed: ["Failed", { status: "FAILED" }],
  completed: ["Completed", { status: "COMPLETED" }],
  all: ["All", {}],
};

const COLUMNS = [
  ["ID", "number from-medium"], ["Job"], ["State"], ["User", "from-medium"], ["Queue", "from-wide"], ["GPUs", "number from-medium"], ["Worker or reason", "from-medium"], ["Updated", "number from-medium"],
];

let shown = place("jobs");

/** The list as it was looked at last: where a job's page leads back to. */
export const listShown = () => shown;

export const title = () => "Jobs";

/** The query's `cursor` lists the cursors of all pages up to this one, so that a shared link leads to the newer pages too. */
const cursorsOf = ({ cursor }) => cursor?.split(",") ?? [];

export async function read({ query }, signal) {
  const [, states] = TABS[query.tab ?? "active"] ?? TABS.all;
  const filter = Object.fromEntries(FILTERS.filter((name) => query[name]).map((name) => [name, query[name]]));
  return { filter, ...(await getJobs({ ...states, ...filter, limit: PAGE, cursor: cursorsOf(query).at(-1) }, signal)) };
}

export function draw({ jobs, next, filter }, { query }) {
  const { tab = "active" } = query;
  const cursors = cursorsOf(query);
  const first = cursors.length * PAGE + 1;
  const page = (trail) => place("jobs", { tab, ...filter, cursor: trail.join() });
  shown = place("jobs", query);
  return [
    h("div.head", {}, h("h1", {}, "Jobs"), h("button.compare", { type: "button", onclick: compareSelected }, "Compare results"), searchForm(filter)),
    h("nav.tabs", { "aria-label": "States" }, Object.entries(TABS).map(([name, [text]]) =>
      h("a", { href: place("jobs", { ...filter, tab: name }), "aria-current": name === tab && "page" }, text))),
    jobs.length
      ? table("Jobs", COLUMNS, jobs.map((job) => row(job, tab)))
      : empty("No matching jobs. ", tab !== "all" && h("a", { href: place("jobs", { ...filter, tab: "all" }) }, "Search all jobs")),
    h("nav.pages", { "aria-label": "Pages" },
      cursors.length > 0 && [h("a", { href: page([]) }, "Newest"), h("a", { href: page(cursors.slice(0, -1)), "data-key": "p" }, "Newer")],
      jobs.length > 0 && h("span", {}, `${count(first)} to ${count(first + jobs.length - 1)}`),
      next && h("a", { href: page([...cursors, next]), "data-key": "n" }, "Older")),
  ];
}

/** @returns {void} */
function compareSelected() {
  location.hash = place("results", { jobs: [...document.querySelectorAll(".select:checked")].map((box) => box.name).reverse().join() });
}

function row(job, tab) {
  const { job_id: id, name, user, queue, gpus, gpus_per_node: each, nodes } = job;
  return h("tr", { key: id },
    h("td.number.quiet.from-medium", {}, id),
    h("td.name", {}, h("input.select", { type: "checkbox", name: id, "aria-label": `Select job ${id}` }), rowLink(place(`jobs/${id}`), name || `job ${id}`), h("span.under.until-medium", {}, [id, user, whereOrWhy(job)].filter(Boolean).join(" · "))),
    h("td", {}, badge(job.status), h("span.under.until-medium", {}, since(job))),
    h("td.from-medium", {}, h("a", { href: place("jobs", { tab, user }) }, user)),
    h("td.from-wide", {}, h("a", { href: place("jobs", { tab, queue }) }, queue)),
    h("td.number.from-medium", {}, nodes > 1 && each ? `${nodes} × ${each}` : gpus || "–"),
    h("td.why.from-medium", {}, whereOrWhy(job)),
    h("td.number.from-medium", {}, since(job)));
}

const WORD = /^(user|queue|reason):(.*)$/;

/** Searches the jobs in all states. Words are looked for in names, commands, projects and sweeps, `user:ada` says what it says, a number is a job. */
function searchForm(filter) {
  const text = ({ search, user, queue, reason }) => [user && `user:${user}`, queue && `queue:${queue}`, reason && `reason:${reason}`, search].filter(Boolean).join(" ");
  return h("form.search", {
    role: "search",
    onsubmit: (event) => {
      event.preventDefault();
      const field = event.target.elements.find;
      field.blur();
      location.hash = answer(field.value.trim());
      // The results may arrive while the next search is being typed, and must not replace it.
      field.wanted = text(Object.fromEntries(new URLSearchParams(location.hash.split("?")[1])));
    },
  },
  h("input", { name: "find", type: "search", value: text(filter), placeholder: "Name, command, ID, user:ada, queue:night", "aria-label": "Search jobs", "aria-keyshortcuts": "/", autocomplete: "off", spellcheck: "false" }),
  h("kbd", { "aria-hidden": "true" }, "/"));
}

function answer(text) {
  if (/^\d+$/.test(text)) return place(`jobs/${text}`);
  const query = { tab: "all" };
  const names = [];
  for (const word of text.split(/\s+/)) {
    const [, key, value] = word.match(WORD) ?? [];
    if (key) query[key] = value;
    else names.push(word);
  }
  return place("jobs", { ...query, search: names.join(" ") });
}
