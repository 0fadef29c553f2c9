// What a job prints, as it prints it.

import { ask, events } from "./api.js";
import { h } from "./dom.js";

const TAIL = 1000;
const MOST_LINES = 10_000;
const RETRY_AFTER = 1000;

/** Colours and cursor movements, which mean nothing here. */
const ESCAPES = /\x1b(?:\[[0-9;?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\-_])/g;

/** `<job-output task="12.0" attempt="1">` (all ranks, or one `rank` or `node`) follows until the attempt is over, or the element is gone. */
class JobOutput extends HTMLElement {
  #text = h("pre.wraps", { tabindex: 0, "aria-label": "Output" });
  #state = h("span", { role: "status" });
  #times = h("input", { type: "checkbox", onchange: () => this.#restart() });
  #wrap = h("input", { type: "checkbox", checked: true, onchange: () => this.#text.classList.toggle("wraps") });
  #newest = h("button", { type: "button", hidden: true, onclick: () => scrollToEnd(this.#text) }, "Jump to end");
  #reading = new AbortController();

  connectedCallback() {
    this.#text.onscroll = () => (this.#newest.hidden = isAtEnd(this.#text));
    this.replaceChildren(
      h("div.tools", {}, this.#state, this.#newest, h("label", {}, this.#times, " Timestamps"), h("label", {}, this.#wrap, " Wrap lines")),
      this.#text);
    this.#restart();
  }

  disconnectedCallback() {
    this.#reading.abort();
  }

  #restart() {
    this.#reading.abort();
    this.#reading = new AbortController();
    this.#follow(this.#reading.signal);
  }

  async #follow(signal) {
    const [task, attempt] = ["task", "attempt"].map((name) => this.getAttribute(name));
    const search = new URLSearchParams({ attempt, tail: TAIL, follow: true, timestamps: this.#times.checked, all_ranks: true, progress: true });
    for (const name of ["rank", "node"]) if (this.hasAttribute(name)) search.set(name, this.getAttribute(name));
    this.#state.textContent = "Loading …";
    while (!signal.aborted) {
      const paper = new Paper(this.#text);
      try {
        const response = await ask(`v1/jobs/${task}/logs?${search}`, { signal, headers: { Accept: "text/event-stream" } });
        // The stream can outlast its attempt. The style sheet shows one of these, by the attempt's state.
        this.#state.replaceChildren(h("span.if-active", {}, "Live"), h("span.if-ended", {}, "Loading …"));
        for await (const { type, data } of events(response.body)) {
          if (type === "broken") throw new Error(data);
          if (type === "end") {
            this.#state.textContent = paper.isEmpty ? "No output" : "End of output";
            return;
          }
          if (type === "message") paper.print(data);
          if (type === "progress") paper.showProgress(JSON.parse(data));
        }
      } catch (error) {
        if (signal.aborted) return;
        this.#state.textContent = error.status ? error.message : "Connection lost; retrying …";
      }
      await new Promise((resolve) => setTimeout(resolve, RETRY_AFTER));
    }
  }
}

customElements.define("job-output", JobOutput);

const isAtEnd = (text) => text.scrollHeight - text.scrollTop - text.clientHeight < 8;
const scrollToEnd = (text) => (text.scrollTop = text.scrollHeight);

/** Lines on an element, drawn once a frame; the oldest go when there are too many. */
class Paper {
  #element;
  #waiting = [];
  #count = 0;
  /** The unfinished lines, such as progress bars: always the last child of the element. */
  #progress = document.createTextNode("");
  #progressLines = [];
  #isDrawPending = false;
  isEmpty = true;

  constructor(element) {
    this.#element = element;
  }

  print(line) {
    this.#requestDraw();
    this.#waiting.push(line.replace(ESCAPES, ""));
    // Nothing is drawn in a tab that nobody sees.
    if (this.#waiting.length > 2 * MOST_LINES) this.#waiting.splice(0, MOST_LINES);
    this.isEmpty = false;
  }

  showProgress(lines) {
    this.#requestDraw();
    this.#progressLines = lines;
  }

  #requestDraw() {
    if (!this.#isDrawPending) requestAnimationFrame(() => this.#draw());
    this.#isDrawPending = true;
  }

  #draw() {
    this.#isDrawPending = false;
    const followsEnd = isAtEnd(this.#element);
    // What an earlier stream told stays until there is something new.
    if (!this.#progress.parentNode) this.#element.replaceChildren(this.#progress);
    this.#progress.data = this.#progressLines.join("\n").replace(ESCAPES, "");
    if (this.#waiting.length) {
      const block = document.createTextNode(`${this.#waiting.join("\n")}\n`);
      block.count = this.#waiting.length;
      this.#count += block.count;
      this.#waiting = [];
      this.#progress.before(block);
    }
    while (this.#count > MOST_LINES && this.#element.childNodes.length > 2) {
      this.#count -= this.#element.firstChild.count;
      this.#element.firstChild.remove();
    }
    if (followsEnd) scrollToEnd(this.#element);
  }
}
