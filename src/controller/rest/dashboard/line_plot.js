// A plot of lines, which smooths them, and on which a drag selects a range of steps.

import { h } from "./dom.js";
import { extent, numericScale } from "./scale.js";

/** @typedef {{ steps: number[], values: (number | null)[] }} Points The steps are sorted, and may repeat. A null is a gap. */
/** @typedef {{ task: string, points: Points, style: Record<string, string>, isDashed: boolean, isDimmed: boolean }} Line */
/**
 * @typedef {object} View
 * @property {number} [from] The first step that is shown.
 * @property {number} [to] The last one.
 * @property {number} [smooth] The width of the smoothing window, in steps.
 * @property {(from: number | null, to: number | null) => void} [zoom] Gets the range of a drag.
 */

const SIZE = 1000;
/** The empty share of the plot at each edge. */
const MARGIN = 0.03;
/** A shorter drag is a click or a tap. */
const MIN_DRAG_PX = 10;

/** @type {{ key: string, pointer: number, start: number, end: number } | null} The current drag, in shares of its plot's width. */
let drag = null;

/**
 * Returns the plot, and whether its values have a logarithmic scale. The scale of values covers only what is drawn.
 * @type {(key: string, label: string, lines: Line[], view: View) => [Element, boolean]}
 */
export function linePlot(key, label, lines, { from = -Infinity, to = Infinity, smooth, zoom }) {
  const drawn = [
    ...lines.map((line) => ({ ...line, kind: smooth ? "raw" : "line", points: clip(line.points, from, to) })),
    ...(smooth ? lines.map((line) => ({ ...line, kind: "line", points: clip(smoothed(line.points, smooth), from, to) })) : []),
  ];
  const values = drawn.flatMap(({ points }) => points.values.filter((value) => value !== null));
  if (values.length === 0) return [h("p.empty", { key }, `There is no finite value of ${label} in this view.`), false];
  const steps = drawn.flatMap(({ points }) => points.steps);
  const [across, up] = [numericScale(steps, false), numericScale(values)];
  /** @type {(step: number, value: number) => string} */
  const point = (step, value) => `${(SIZE * inset(across.position(step))).toFixed(1)} ${(SIZE * (1 - inset(up.position(value)))).toFixed(1)}`;
  const paths = drawn.map(({ task, points, style, kind, isDashed, isDimmed }) => {
    const runs = unbrokenRuns(points, point);
    const shared = { style, "data-task": task, "data-dimmed": isDimmed, "data-dashed": isDashed };
    // A segment of length 0 is drawn as its round cap.
    const dots = runs.filter((run) => kind === "line" && new Set(run).size === 1).map(([first]) => `M${first}h0`).join("");
    return [
      h(`path.${kind}`, { ...shared, key: `${task} ${kind} ${isDashed}`, d: runs.map(([first, ...rest]) => [`M${first}h0`, ...rest].join("L")).join("") }),
      dots !== "" && h("path.dots", { ...shared, key: `${task} dots ${isDashed}`, d: dots }),
    ];
  });
  const style = { "--label": `${Math.max(...up.ticks.map(([, text]) => text.length + 1))}ch` };
  const picture = h("div.scatter", { key, role: "img", "aria-label": label, style, ...(zoom && dragHandlers(key, steps, zoom)) },
    h("svg", { key: "lines", viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none" }, paths),
    h("div.selection", { key: "selection", style: selectionStyle(key) }),
    up.ticks.map(([position, text]) => h("div.y", { style: { bottom: `${100 * inset(position)}%` } }, h("span", {}, text))),
    across.ticks.map(([position, text]) => h("span.x", { style: { left: `${100 * inset(position)}%` } }, text)));
  return [picture, up.isLogarithmic ?? false];
}

const inset = (/** @type {number} */ position) => MARGIN + (1 - 2 * MARGIN) * position;

/**
 * Replaces each value by that of a straight line, fitted to the points in a window around it (local linear regression, with
 * triangular weights). Unlike a moving average, it neither lags nor bends the ends. The result stays within the window's values.
 * @type {(points: Points, width: number) => Points}
 */
function smoothed({ steps, values }, width) {
  const radius = width / 2;
  let start = 0;
  return { steps, values: values.map((own, at) => {
    if (own === null) return null;
    while (start < at && steps[at] - steps[start] >= radius) start++;
    let [sum, sumX, sumY, sumXX, sumXY, low, high] = [0, 0, 0, 0, 0, own, own];
    for (let other = start; other < steps.length && steps[other] - steps[at] < radius; other++) {
      const value = values[other];
      if (value === null) continue;
      const x = (steps[other] - steps[at]) / radius;
      const weight = 1 - Math.abs(x);
      sum += weight;
      sumX += weight * x;
      sumY += weight * value;
      sumXX += weight * x * x;
      sumXY += weight * x * value;
      low = Math.min(low, value);
      high = Math.max(high, value);
    }
    const spread = sum * sumXX - sumX * sumX;
    const fit = spread > 0 ? (sumXX * sumY - sumX * sumXY) / spread : sumY / sum;
    return Number.isFinite(fit) ? Math.min(Math.max(fit, low), high) : own;
  }) };
}

/**
 * Returns the points from step `from` to step `to`, and those at which a segment crosses either.
 * @type {(points: Points, from: number, to: number) => Points}
 */
function clip({ steps, values }, from, to) {
  /** @type {Points} */
  const kept = { steps: [], values: [] };
  /** @type {(step: number, value: number | null) => void} */
  const add = (step, value) => {
    if (step < from || step > to) return;
    kept.steps.push(step);
    kept.values.push(value);
  };
  steps.forEach((step, at) => {
    const [before, value] = [values[at - 1] ?? null, values[at]];
    for (const edge of [from, to]) {
      if (before === null || value === null || edge <= steps[at - 1] || edge >= step) continue;
      const share = (edge - steps[at - 1]) / (step - steps[at - 1]);
      add(edge, before * (1 - share) + value * share);
    }
    add(step, value);
  });
  return kept;
}

/**
 * Splits a line at its gaps, and returns the coordinates of each part.
 * @type {(points: Points, point: (step: number, value: number) => string) => string[][]}
 */
function unbrokenRuns({ steps, values }, point) {
  /** @type {string[][]} */
  const runs = [];
  values.forEach((value, at) => {
    if (value === null) return;
    if ((values[at - 1] ?? null) === null) runs.push([]);
    runs[runs.length - 1].push(point(steps[at], value));
  });
  return runs;
}

/** @type {(key: string) => Record<string, string>} */
function selectionStyle(key) {
  const { start = 0, end = 0 } = drag?.key === key ? drag : {};
  return { left: `${100 * Math.min(start, end)}%`, width: `${100 * Math.abs(end - start)}%` };
}

/**
 * Returns the properties with which a mouse, a pen or a finger selects a range of `steps`.
 * @type {(key: string, steps: number[], zoom: NonNullable<View["zoom"]>) => object}
 */
function dragHandlers(key, steps, zoom) {
  /** @typedef {PointerEvent & { currentTarget: HTMLElement }} Event */
  const shareOf = (/** @type {Event} */ { clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    return Math.min(Math.max((clientX - left) / width, 0), 1);
  };
  /** @type {(event: Event, next: typeof drag) => void} */
  const show = ({ currentTarget }, next) => {
    drag = next;
    const selection = /** @type {HTMLElement} */ (currentTarget.querySelector(".selection"));
    Object.assign(selection.style, selectionStyle(key));
  };
  return {
    "data-zooms": true,
    onpointerdown(/** @type {Event} */ event) {
      // A second finger ends the drag, because two fingers zoom the page.
      if (!event.isPrimary || event.button !== 0) return show(event, null);
      event.currentTarget.setPointerCapture(event.pointerId);
      show(event, { key, pointer: event.pointerId, start: shareOf(event), end: shareOf(event) });
    },
    onpointermove: (/** @type {Event} */ event) => void (drag?.pointer === event.pointerId && show(event, { ...drag, end: shareOf(event) })),
    onpointercancel: (/** @type {Event} */ event) => show(event, null),
    onpointerup(/** @type {Event} */ event) {
      if (drag?.pointer !== event.pointerId) return;
      const [left, right] = extent([drag.start, shareOf(event)]);
      show(event, null);
      if ((right - left) * event.currentTarget.clientWidth < MIN_DRAG_PX) return;
      const [first, last] = extent(steps);
      const [from, to] = [left, right].map((share) => first + (last - first) * (share - MARGIN) / (1 - 2 * MARGIN));
      const digits = steps.every(Number.isInteger) ? 0 : Math.min(Math.max(2 - Math.floor(Math.log10(to - from)), 0), 20);
      const [start, end] = [from, to].map((step) => Number(step.toFixed(digits)));
      // An end at the edge stays as it is, so that the plot can go on following a running task.
      if (start < end && start < last && end > first) zoom(start > first ? start : null, end < last ? end : null);
    },
  };
}
