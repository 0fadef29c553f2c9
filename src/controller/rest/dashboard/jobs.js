// The list of jobs: a page at a time, however many there are.

import { getPage } from "./api.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { badge, empty, place, rowLink, since, table, whereOrWhy } from "./parts.js";

const PAGE = 100;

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

export async function read({ query }, signal) {
  const { tab = "active", name, user, queue, cursor } = query;
  const [, states] = TABS[tab] ?? TABS.all;
  const search = new URLSearchParams({ limit: PAGE, spec: false, ...states });
  for (const [key, value] of Object.entries({ name, user, queue, cursor })) if (value) search.set(key, value);
  return getPage(`v1/jobs?${search}`, signal);
}

export function draw({ items: jobs, next }, { query }) {
  const { tab = "active", cursor, page = "1", ...filter } = query;
  const first = (Number(page) - 1) * PAGE + 1;
  const newest = place("jobs", { tab, ...filter });
  shown = place("jobs", query);
  return [
    h("div.head", {}, h("h1", {}, "Jobs"), h("button.compare", { type: "button", onclick: compareSelected }, "Compare results"), searchForm(tab, filter)),
    h("nav.tabs", { "aria-label": "States" }, Object.entries(TABS).map(([name, [text]]) =>
      h("a", { href: place("jobs", { ...filter, tab: name }), "aria-current": name === tab && "page" }, text))),
    jobs.length
      ? table("Jobs", COLUMNS, jobs.map((job) => row(job, tab)))
      : empty("No matching jobs. ", tab !== "all" && h("a", { href: place("jobs", { ...filter, tab: "all" }) }, "Search all jobs")),
    h("nav.pages", { "aria-label": "Pages" },
      cursor && h("a", { href: newest }, "Newest"),
      cursor && h("button", { type: "button", "data-key": "p", onclick: () => history.back() }, "Newer"),
      jobs.length > 0 && h("span", {}, `${count(first)} to ${count(first + jobs.length - 1)}`),
      next && h("a", { href: place("jobs", { tab, ...filter, cursor: next, page: Number(page) + 1 }), "data-key": "n" }, "Older")),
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

const WORD = /^(user|queue):(.*)$/;

/** One field for all: words are looked for in names, `user:ada` and `queue:night` say what they say, a number is a job. */
function searchForm(tab, filter) {
  const text = ({ name, user, queue }) => [user && `user:${user}`, queue && `queue:${queue}`, name].filter(Boolean).join(" ");
  return h("form.search", {
    role: "search",
    onsubmit: (event) => {
      event.preventDefault();
      const field = event.target.elements.find;
      field.blur();
      location.hash = answer(field.value.trim(), tab);
      // The results may arrive while the next search is being typed, and must not replace it.
      field.wanted = text(Object.fromEntries(new URLSearchParams(location.hash.split("?")[1])));
    },
  },
  h("input", { name: "find", type: "search", value: text(filter), placeholder: "Name, ID, user:ada, queue:night", "aria-label": "Search jobs", "aria-keyshortcuts": "/", autocomplete: "off", spellcheck: "false" }),
  h("kbd", { "aria-hidden": "true" }, "/"));
}

function answer(text, tab) {
  if (/^\d+$/.test(text)) return place(`jobs/${text}`);
  const query = { tab };
  const names = [];
  for (const word of text.split(/\s+/)) {
    const [, key, value] = word.match(WORD) ?? [];
    if (key) query[key] = value;
    else names.push(word);
  }
  return place("jobs", { ...query, name: names.join(" ") });
}
