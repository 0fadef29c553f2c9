// What a job prints, as it prints it.

import { downloadLink } from "./actions.js";
import { describe, get, isPermanent } from "./api.js";
import { h, patch } from "./dom.js";
import { count } from "./format.js";
import { pause } from "./live.js";

/** The lines from the end with which the output opens. Several ranks or nodes share them. */
const TAIL = 1000;
const MIN_TAIL = 100;
/** From the end, older lines make room beyond this many. From the start, the reader asks for each further batch. */
const MOST_LINES = 20_000;
const RETRY_PAUSES = 5;

/** Colours and cursor movements, which mean nothing here. */
const ESCAPES = /\x1b(?:\[[0-9;?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[@-Z\\-_])/g;

/** `<job-output task="12.0" attempt="1">` (all `parts`, or one `rank` or `node`) follows until the attempt is over, or the element is gone. */
class JobOutput extends HTMLElement {
  #text = h("pre.wraps", { tabindex: 0, "aria-label": "Output" });
  #state = h("span", { role: "status" });
  #above = h("p.omitted");
  #below = h("p.omitted");
  #times = h("input", { type: "checkbox", onchange: () => this.#restart() });
  #wrap = h("input", { type: "checkbox", checked: true, onchange: () => this.#text.classList.toggle("wraps") });
  #newest = h("button", { type: "button", hidden: true, onclick: () => scrollToEnd(this.#text) }, "Jump to end");
  #reading = new AbortController();
  #isFromStart = false;

  connectedCallback() {
    const task = this.getAttribute("task");
    const download = downloadLink("Download", `v1/jobs/${task}/logs?${this.#query({ all_ranks: true })}`, `job-${task}.${this.getAttribute("attempt")}.log`);
    this.#text.onscroll = () => (this.#newest.hidden = isAtEnd(this.#text));
    this.replaceChildren(
      h("div.tools", {}, this.#state, this.#newest, h("label", {}, this.#times, " Timestamps"), h("label", {}, this.#wrap, " Wrap lines"), download),
      this.#above, this.#text, this.#below);
    this.#restart();
  }

  disconnectedCallback() {
    this.#reading.abort();
  }

  #query(rest) {
    const selected = ["attempt", "rank", "node"].filter((name) => this.hasAttribute(name)).map((name) => [name, this.getAttribute(name)]);
    return new URLSearchParams({ ...Object.fromEntries(selected), ...rest });
  }

  #restart(isFromStart = this.#isFromStart) {
    this.#isFromStart = isFromStart;
    this.#reading.abort();
    this.#reading = new AbortController();
    this.#state.textContent = "Loading …";
    for (const note of [this.#above, this.#below]) note.replaceChildren();
    this.#follow(new Paper(this.#text), this.#reading.signal);
  }

  async #follow(paper, signal) {
    const tail = Math.max(MIN_TAIL, Math.ceil(TAIL / (this.getAttribute("parts") ?? 1)));
    const query = this.#query({ timestamps: this.#times.checked, ...(!this.#isFromStart && { tail }) });
    let [limit, isFollowing] = [MOST_LINES, !this.#isFromStart];
    while (!signal.aborted) {
      const page = await get(`v1/jobs/${this.getAttribute("task")}/logs/page?${query}`, signal).catch((error) => ({ error }));
      if (signal.aborted) return;
      if (page.error) {
        if (page.error.status === 403) return this.replaceChildren(h("p.quiet", {}, describe(page.error)));
        this.#state.replaceChildren(h("strong.bad", {}, isPermanent(page.error) ? "" : "Not live. ", describe(page.error)));
        // A request for a silent worker holds a connection that other tabs need.
        await pause(RETRY_PAUSES);
        continue;
      }
      query.set("cursor", page.cursor);
      const scrolls = isFollowing && isAtEnd(this.#text);
      isFollowing ||= !page.has_more;
      paper.print(page);
      const hasDropped = !this.#isFromStart && paper.keepLast(MOST_LINES);
      if (page.skips_start || hasDropped) patch(this.#above, ["Earlier output is not shown. ", button("Show from the start", () => this.#restart(true))]);
      if (scrolls) scrollToEnd(this.#text);
      this.#state.replaceChildren(stateOf(page, paper));
      if (page.is_last) return;
      if (this.#isFromStart && paper.count >= limit) {
        this.#state.textContent = `The first ${count(paper.count)} lines`;
        await new Promise((resolve) => patch(this.#below, ["More output follows. ", button("Show more", resolve), " ", button("Show the end", () => this.#restart(false))]));
        this.#below.replaceChildren();
        limit = paper.count + MOST_LINES;
      } else if (!page.has_more) await pause(page.problems.length ? RETRY_PAUSES : 1);
    }
  }
}

customElements.define("job-output", JobOutput);

const isAtEnd = (text) => text.scrollHeight - text.scrollTop - text.clientHeight < 8;
const scrollToEnd = (text) => (text.scrollTop = text.scrollHeight);
const button = (text, onclick) => h("button.small", { type: "button", onclick }, text);

function stateOf({ problems, is_last: isLast, has_more: hasMore }, paper) {
  if (problems.length) return h("strong.bad", {}, `Cannot read ${problems[0]}`, problems.length > 1 && ` (and ${problems.length - 1} more)`);
  if (isLast) return paper.count ? "End of output" : "No output";
  return hasMore ? "Loading …" : "Live";
}

/** The lines on an element, in one text node for each page. */
class Paper {
  #element;
  /** The unfinished lines, such as progress bars: always the last child of the element. */
  #progress = document.createTextNode("");
  count = 0;

  constructor(element) {
    this.#element = element;
    element.replaceChildren(this.#progress);
  }

  print({ lines, unfinished }) {
    const progress = unfinished.join("\n").replace(ESCAPES, "");
    if (this.#progress.data !== progress) this.#progress.data = progress;
    if (!lines.length) return;
    const block = document.createTextNode(`${lines.join("\n").replace(ESCAPES, "")}\n`);
    block.count = lines.length;
    this.count += lines.length;
    this.#progress.before(block);
  }

  /** Returns whether that has removed any. */
  keepLast(lines) {
    const before = this.count;
    while (this.count - this.#element.firstChild.count >= lines) {
      this.count -= this.#element.firstChild.count;
      this.#element.firstChild.remove();
    }
    return this.count < before;
  }
}
