// A plot of lines, drawn by Chart.js. The pointer reads a point, and a drag selects a range of steps.

import { h } from "./dom.js";
import { extent, numericScale } from "./scale.js";

/** @typedef {import("./curve_data.js").Line & { label: string, hue: number, dash: number[] }} Line */
/** @typedef {import("./curve_data.js").Points} Points */
/**
 * @typedef {object} Range
 * @property {number} [from] The first step that is shown.
 * @property {number} [to] The last one.
 * @property {(from: number | null, to: number | null) => void} [zoom] Gets the range of a drag.
 */
/** @typedef {Range & { lines: Line[], isLogarithmic: boolean }} View */

const LIBRARY = new URL("chart.umd.js", import.meta.url).href;
/** A shorter drag is a click or a tap. */
const MIN_DRAG_PX = 10;

/** @type {string | null} The row whose lines stand out. */
let highlighted = null;

/**
 * Returns the plot, and whether its values have a logarithmic scale. The `lines` must have the same axis.
 * @type {(key: string, label: string, lines: Line[], range: Range) => [Element, boolean]}
 */
export function linePlot(key, label, lines, range) {
  const { from = -Infinity, to = Infinity } = range;
  const values = lines.flatMap(layersOf).flatMap(({ steps, values: all }) => all.flatMap((value, at) => (value !== null && steps[at] >= from && steps[at] <= to ? value : [])));
  if (values.length === 0) return [h("p.empty", { key }, `There is no finite value of ${label} in this view.`), false];
  const { isLogarithmic = false } = numericScale(values);
  // `patch` keeps the element that is on the page, so that one must get the view.
  queueMicrotask(() => plots().find((it) => it.dataset.plot === key)?.show({ ...range, lines, isLogarithmic }));
  return [h("div", { key, role: "figure", "aria-label": label }, h("line-plot", { "data-plot": key })), isLogarithmic];
}

/** Dims the lines of all other rows, or of none. */
export function highlight(/** @type {string | null} */ row) {
  highlighted = row;
  redraw();
}

export const colour = (/** @type {number} */ hue, opacity = 1) => `oklch(63% 0.14 ${hue} / ${opacity})`;

class LinePlot extends HTMLElement {
  /** @type {any} */
  #chart;
  /** @type {View | undefined} */
  #view;
  /** @type {number | undefined} Where the current drag began, in pixels. */
  #start;
  #canvas = h("canvas", {});
  #selection = h("div.selection", {});
  #readout = h("p.under", {});

  async show(view = this.#view) {
    this.#view = view;
    if (!this.firstChild) this.append(h("div.canvas", this.#dragHandlers(), this.#canvas, this.#selection), this.#readout);
    try {
      await import(LIBRARY);
    } catch {
      this.#readout.textContent = "The chart library could not be loaded. Reload the page.";
      return;
    }
    if (!this.isConnected || !this.#view) return;
    const { Chart } = /** @type {any} */ (globalThis);
    this.#chart ??= new Chart(this.#canvas, { type: "line" });
    this.#chart.data.datasets = datasetsOf(this.#view.lines);
    this.#chart.options = this.#options(this.#view);
    this.#chart.update();
  }

  disconnectedCallback() {
    this.#chart?.destroy();
    this.#chart = undefined;
  }

  #options(/** @type {View} */ { lines, from, to, isLogarithmic }) {
    const { color, borderColor } = getComputedStyle(this);
    const [first, last] = extent(lines.flatMap(({ steps, abandoned }) => [...steps, ...abandoned?.steps ?? []]));
    const scale = { grid: { color: borderColor }, border: { color: borderColor } };
    const ticks = { color, maxTicksLimit: 7, maxRotation: 0, includeBounds: false };
    return {
      animation: false,
      maintainAspectRatio: false,
      interaction: { mode: "nearest", axis: "xy", intersect: false },
      plugins: { legend: { display: false }, tooltip: { enabled: false }, colors: { enabled: false } },
      scales: {
        x: { ...scale, type: "linear", min: from ?? first, max: to ?? last, ticks: { ...ticks, ...(hasWholeSteps(lines) && { precision: 0 }) } },
        y: { ...scale, type: isLogarithmic ? "logarithmic" : "linear", ticks: { ...ticks, callback: (/** @type {number} */ it) => String(Number(it.toPrecision(12))) } },
      },
      /** @type {(event: unknown, nearest: { datasetIndex: number, index: number }[]) => void} */
      onHover: (_, [nearest]) => {
        const { line, layer } = this.#chart.data.datasets[nearest?.datasetIndex]?.source() ?? {};
        this.#readout.textContent = line ? describe(line, layer, nearest.index) : "";
      },
    };
  }

  /** Returns the handlers with which a mouse, a pen or a finger selects a range of steps. */
  #dragHandlers() {
    const place = (/** @type {PointerEvent} */ event) => event.clientX - this.getBoundingClientRect().left;
    /** @type {(start?: number, end?: number) => void} */
    const select = (start, end = start) => {
      this.#start = start;
      const [left, right] = extent([start ?? 0, end ?? 0]);
      Object.assign(this.#selection.style, { left: `${left}px`, width: `${right - left}px` });
    };
    return {
      onpointerdown: (/** @type {PointerEvent} */ event) => {
        // A second finger ends the drag, because two fingers zoom the page.
        if (!this.#view?.zoom || !this.#chart || !event.isPrimary || event.button !== 0) return select();
        this.#canvas.setPointerCapture(event.pointerId);
        select(place(event));
      },
      onpointermove: (/** @type {PointerEvent} */ event) => void (this.#start !== undefined && select(this.#start, place(event))),
      onpointercancel: () => select(),
      onpointerup: (/** @type {PointerEvent} */ event) => {
        const [left, right] = extent([this.#start ?? place(event), place(event)]);
        select();
        if (right - left >= MIN_DRAG_PX) this.#zoom(left, right);
      },
    };
  }

  /** @type {(left: number, right: number) => void} */
  #zoom(left, right) {
    const { x } = this.#chart.scales;
    const [from, to] = [left, right].map((pixel) => x.getValueForPixel(pixel));
    const digits = hasWholeSteps(this.#view?.lines ?? []) ? 0 : Math.min(Math.max(2 - Math.floor(Math.log10(to - from)), 0), 20);
    const [start, end] = [from, to].map((step) => Number(step.toFixed(digits)));
    // An end at the edge stays as it is, so that the plot can go on following a running task.
    if (start < end && start < x.max && end > x.min) this.#view?.zoom?.(start > x.min ? start : null, end < x.max ? end : null);
  }
}

/** @typedef {Points & { kind: "line" | "raw" | "abandoned" | "lower" | "upper" }} Layer */

/** @type {(line: Line) => Layer[]} */
function layersOf({ steps, values, origins, smoothed, abandoned, spread }) {
  /** @type {(kind: Layer["kind"], values: Points["values"]) => Layer} */
  const layer = (kind, own) => ({ kind, steps, origins, values: own });
  const edge = (/** @type {number} */ sign) => values.map((mean, at) => (mean === null ? null : mean + sign * (spread?.std[at] ?? 0)));
  return [
    layer("line", smoothed ?? values),
    ...(smoothed ? [layer("raw", values)] : []),
    ...(abandoned ? [{ ...abandoned, kind: /** @type {const} */ ("abandoned") }] : []),
    ...(spread ? [layer("lower", edge(-1)), layer("upper", edge(1))] : []),
  ];
}

/** @type {(lines: Line[]) => object[]} */
function datasetsOf(lines) {
  const isDimmed = (/** @type {Line} */ line) => line.row !== highlighted && lines.some(({ row }) => row === highlighted);
  return lines.flatMap((line) => layersOf(line).map((layer) => {
    const { kind, steps, values } = layer;
    const paint = (/** @type {number} */ opacity) => colour(line.hue, isDimmed(line) ? opacity / 8 : opacity);
    // A point without neighbours has no line, so it needs a dot.
    const radii = values.map((_, at) => ((values[at - 1] ?? values[at + 1] ?? null) === null || steps[0] === steps.at(-1) ? 3 : 0));
    const look = {
      line: { borderWidth: 1.5, borderDash: line.dash, pointRadius: radii.includes(3) ? radii : 0 },
      raw: { borderWidth: 1, borderColor: paint(0.25) },
      abandoned: { showLine: false, pointStyle: "crossRot", pointRadius: 6, pointHoverRadius: 8, borderWidth: 1.5 },
      lower: { borderWidth: 0 },
      upper: { borderWidth: 0, fill: "-1", backgroundColor: paint(0.18) },
    }[kind];
    const data = steps.map((x, at) => ({ x, y: values[at] }));
    return { data, kind, label: line.label, source: () => ({ line, layer }), borderColor: paint(1), backgroundColor: paint(1), pointRadius: 0, pointHoverRadius: 5, ...look };
  }));
}

/**
 * Returns the exact values of a layer's point, and the attempt that wrote it.
 * @type {(line: Line, layer: Layer, at: number) => string}
 */
function describe({ label, name, axis, values, smoothed, spread, attempts }, layer, at) {
  const isAbandoned = layer.kind === "abandoned";
  const attempt = attempts?.[layer.origins?.[at] ?? -1];
  return [
    `${label}: ${spread ? "mean " : ""}${name} = ${(isAbandoned ? layer.values : values)[at] ?? "not finite"} at ${axis} ${layer.steps[at]}`,
    !isAbandoned && smoothed && `smoothed ${smoothed[at] ?? "–"}`,
    spread && `standard deviation ${spread.std[at] ?? "–"}, ${spread.count[at]} of ${spread.tasks} tasks`,
    attempt && `attempt ${attempt}`,
    isAbandoned && "abandoned by a rollback",
  ].filter(Boolean).join(", ");
}

const hasWholeSteps = (/** @type {Line[]} */ lines) => lines.every(({ steps }) => steps.every(Number.isInteger));
const plots = () => /** @type {LinePlot[]} */ ([...document.querySelectorAll("line-plot")]);
const redraw = () => plots().forEach((it) => it.show());

customElements.define("line-plot", LinePlot);
// A canvas does not follow the theme by itself.
new MutationObserver(redraw).observe(document.documentElement, { attributeFilter: ["data-theme"] });
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
