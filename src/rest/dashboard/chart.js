// How the cluster was used over time: two small charts above one time line.

import { get } from "./api.js";
import { h, patch } from "./dom.js";
import { clock, count, now, percent } from "./format.js";
import { onSample, seenSamples } from "./memory.js";

const WIDTH = 1000;
const HEIGHT = 100;
const SHORTEST = 15 * 60_000;
const HOUR = 60 * 60_000;
/** The controllers keep usage per quarter of an hour. */
const QUARTER = HOUR / 4;
const HISTORY_QUARTERS = 8;

/** Samples from before this tab was opened, oldest first. They have no count of waiting tasks. */
const earlierSamples = [];
let historyLoaded = null;

/** Reads the average of each recent quarter, as a percentage of the GPUs that the cluster has now. */
async function loadHistory() {
  const { gpus } = await get("v1/status");
  const latest = Math.floor((seenSamples()[0]?.at ?? now()) / QUARTER) * QUARTER;
  for (let at = latest; at >= latest - HISTORY_QUARTERS * QUARTER; at -= QUARTER) {
    const [since, until] = [at, at + QUARTER].map((time) => new Date(time).toISOString());
    const report = await get(`v1/usage?${new URLSearchParams({ since, until, limit: 1 })}`);
    const capacity = (gpus * (Date.parse(report.until_at) - at)) / HOUR;
    const share = (hours) => Math.min(percent(hours, capacity), 100);
    const { gpu_hours_asked: held, gpu_hours_measured: measured, gpu_hours_used: busy } = report.total;
    earlierSamples.unshift({ at, held: share(held), busy: measured > 0 ? share(busy) : null, waiting: null });
  }
}

class UsageChart extends HTMLElement {
  /** Where the pointer is, from 0 to 1. */
  #pointed = null;
  #forget;

  connectedCallback() {
    // Without the history, the chart still shows the live samples.
    historyLoaded ??= loadHistory().catch(console.warn);
    historyLoaded.then(() => this.#draw());
    this.#forget = onSample(() => this.#draw());
    this.onpointermove = ({ clientX }) => {
      const plot = this.querySelector("svg")?.getBoundingClientRect();
      if (plot) this.#draw(Math.min(Math.max((clientX - plot.left) / plot.width, 0), 1));
    };
    this.onpointerleave = () => this.#draw(null);
    this.#draw();
  }

  disconnectedCallback() {
    this.#forget();
  }

  #draw(pointed = this.#pointed) {
    this.#pointed = pointed;
    patch(this, content(pointed));
  }
}

customElements.define("usage-chart", UsageChart);

function content(pointed) {
  const live = seenSamples();
  if (!live.length) return h("p.quiet", {}, "No data yet.");
  const samples = [...earlierSamples, ...live];
  const to = samples.at(-1).at;
  const from = Math.min(samples[0].at, to - SHORTEST);
  const span = to - from;
  const x = (sample) => ((sample.at - from) / span) * WIDTH;
  const shown = pointed === null ? samples.at(-1) : nearest(samples, from + pointed * span);
  const cursor = pointed === null ? null : x(shown);
  const mostWaiting = Math.max(...samples.map((sample) => sample.waiting), 4);
  const percents = (value) => HEIGHT - value;
  const tasks = (value) => HEIGHT * (1 - value / mostWaiting);
  return [
    h("p.readout", { "aria-live": "off" },
      h("span.when", {}, pointed === null ? "Now" : clock(shown.at)),
      figure("held", "GPUs allocated", `${shown.held} %`),
      shown.busy !== null && figure("busy", "GPU utilization", `${shown.busy} %`),
      shown.waiting !== null && figure("waiting", "tasks waiting", count(shown.waiting))),
    plot("GPU allocation and utilization, in percent", cursor, ["100 %", "0"],
      h("path.held.area", { d: area(samples, x, "held", percents) }),
      h("path.busy.line", { d: line(samples, x, "busy", percents) })),
    plot("Tasks waiting", cursor, [count(mostWaiting), "0"],
      h("path.waiting.area", { d: area(live, x, "waiting", tasks) })),
    h("p.axis", {}, h("span", {}, clock(from)), h("span", {}, to > now() - 2 * span / samples.length - 60_000 ? "now" : clock(to))),
    h("p.under", {}, `Before ${clock(live[0].at)}, when this tab was opened: 15-minute averages, without waiting tasks.`),
  ];
}

function figure(series, name, value) {
  return h(`span.figure.${series}`, {}, h("b", {}, value), ` ${name}`);
}

function plot(label, cursor, [top, bottom], ...paths) {
  return h("div.plot", {},
    h("span.top", {}, top), h("span.bottom", {}, bottom),
    h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
      h("line.grid", { x1: 0, x2: WIDTH, y1: HEIGHT / 2, y2: HEIGHT / 2 }),
      paths,
      cursor !== null && h("line.cursor", { x1: cursor, x2: cursor, y1: 0, y2: HEIGHT })));
}

function nearest(samples, time) {
  return samples.reduce((best, sample) => (Math.abs(sample.at - time) < Math.abs(best.at - time) ? sample : best));
}

/** In steps: each value held until the next was seen. */
function line(samples, x, name, y) {
  let path = "";
  let isOpen = false;
  for (const sample of samples) {
    if (sample[name] === null) isOpen = false;
    else {
      path += isOpen ? `H${x(sample).toFixed(1)}V${y(sample[name]).toFixed(1)}` : `M${x(sample).toFixed(1)} ${y(sample[name]).toFixed(1)}`;
      isOpen = true;
    }
  }
  return path;
}

function area(samples, x, name, y) {
  return `${line(samples, x, name, y)}V${HEIGHT}H${x(samples[0]).toFixed(1)}Z`;
}
