// The cluster's load over time, from the controllers' history: two small charts above one time line.

import { describe, get } from "./api.js";
import { h, patch } from "./dom.js";
import { clock, count, duration, moment, percent } from "./format.js";

const WIDTH = 1000;
const HEIGHT = 100;
const REFRESH_INTERVAL = 10_000;
/** The `since` value of each period, and its label. */
const PERIODS = { "1h": "1 hour", "24h": "24 hours", "7d": "7 days", "30d": "30 days" };
const PERIOD_KEY = "drigs-period";

class UsageChart extends HTMLElement {
  /** Where the pointer is, from 0 to 1. */
  #pointed = null;
  #period = sessionStorage.getItem(PERIOD_KEY) ?? "24h";
  /** The latest response of `/v1/utilization` for the chosen period. */
  #report = null;
  #error = null;
  #timer;

  connectedCallback() {
    this.#timer = setInterval(() => document.hidden || this.#load(), REFRESH_INTERVAL);
    this.onpointermove = ({ clientX }) => {
      const plot = this.querySelector("svg")?.getBoundingClientRect();
      if (plot) this.#draw(Math.min(Math.max((clientX - plot.left) / plot.width, 0), 1));
    };
    this.onpointerleave = () => this.#draw(null);
    this.#draw();
    this.#load();
  }

  disconnectedCallback() {
    clearInterval(this.#timer);
  }

  /** @param {string} period */
  #choose(period) {
    sessionStorage.setItem(PERIOD_KEY, period);
    this.#period = period;
    this.#report = this.#error = null;
    this.#draw(null);
    this.#load();
  }

  /** After a failed request, the chart keeps its last data. */
  async #load() {
    const period = this.#period;
    const [report, error] = await get(`v1/utilization?since=${period}`).then((report) => [report, null], (error) => [null, error]);
    if (period !== this.#period) return;
    this.#report = report ?? this.#report;
    this.#error = error;
    this.#draw();
  }

  #draw(pointed = this.#pointed) {
    this.#pointed = pointed;
    const choice = ([period, label]) =>
      h("button.small", { type: "button", "aria-pressed": String(period === this.#period), onclick: () => this.#choose(period) }, label);
    patch(this, [
      h("div.periods", { role: "group", "aria-label": "Period" }, Object.entries(PERIODS).map(choice)),
      this.#report ? content(this.#report, pointed) : !this.#error && h("p.quiet", {}, "Loading …"),
      this.#error && h("p.bad", {}, `Cannot load the history. ${describe(this.#error)}`),
    ]);
  }
}

customElements.define("usage-chart", UsageChart);

function content({ points, step_seconds: seconds, until_at: until, unreachable }, pointed) {
  const missing = unreachable.length > 0 && ` The history of controller ${unreachable.join(" and ")} is unavailable.`;
  if (!points.length) return h("p.quiet", {}, "No data in this period yet.", missing);
  const step = seconds * 1000;
  const samples = points.map((point) => ({
    at: moment(point.at),
    gpus: point.gpus,
    allocated: point.gpus_allocated,
    held: percent(point.gpus_allocated, point.gpus),
    busy: point.gpu_utilization_percent,
    waiting: point.tasks_waiting,
  }));
  const [from, to] = [samples[0].at, moment(until)];
  const x = (sample) => ((sample.at - from) / (to - from)) * WIDTH;
  const shown = pointed === null ? average(samples) : nearest(samples, from + pointed * (to - from) - step / 2);
  const cursor = pointed === null ? null : x({ at: Math.min(shown.at + step / 2, to) });
  const mostWaiting = Math.ceil(Math.max(...samples.map((sample) => sample.waiting), 4));
  const percents = (value) => HEIGHT - value;
  const tasks = (value) => HEIGHT * (1 - value / mostWaiting);
  const runs = unbrokenRuns(samples, step, to);
  const path = (shape, name, y) => ({ d: runs.map((run) => shape(run, x, name, y)).join("") });
  const rounded = (value) => count(Number(value.toFixed(value < 10 ? 1 : 0)));
  return [
    h("p.readout", { "aria-live": "off" },
      h("span.when", {}, pointed === null ? "Average" : clock(shown.at)),
      figure("held", `of ${rounded(shown.gpus)} GPUs allocated`, rounded(shown.allocated)),
      shown.busy !== null && figure("busy", "GPU utilization", `${Math.round(shown.busy)} %`),
      figure("waiting", "tasks waiting", rounded(shown.waiting))),
    plot("GPU allocation and utilization, in percent", cursor, ["100 %", "0"],
      h("path.held.area", path(area, "held", percents)),
      h("path.busy.line", path(line, "busy", percents))),
    plot("Tasks waiting", cursor, [count(mostWaiting), "0"],
      h("path.waiting.area", path(area, "waiting", tasks))),
    h("p.axis", {}, h("span", {}, clock(from)), h("span", {}, clock(to))),
    h("p.under", {}, `Each step is the average over ${duration(step)}.`, runs.length > 1 && " Nothing was recorded in the blank intervals.", missing),
  ];
}

/** Returns the mean of each figure over the samples that have it. */
function average(samples) {
  const mean = (name) => {
    const values = samples.map((sample) => sample[name]).filter((value) => value !== null);
    return values.length ? values.reduce((sum, value) => sum + value) / values.length : null;
  };
  return Object.fromEntries(["gpus", "allocated", "busy", "waiting"].map((name) => [name, mean(name)]));
}

/** Splits the samples where an interval is missing. Each run ends with a copy of its last sample at the end of that interval. */
function unbrokenRuns(samples, step, end) {
  const runs = [];
  for (const [index, sample] of samples.entries()) {
    if (samples[index - 1]?.at === sample.at - step) runs.at(-1).push(sample);
    else runs.push([sample]);
  }
  return runs.map((run) => [...run, { ...run.at(-1), at: Math.min(run.at(-1).at + step, end) }]);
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
