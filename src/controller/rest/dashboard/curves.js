// The figure that overlays one or two curves of several tasks. The page's address holds its view.

import { h } from "./dom.js";
import { count, many } from "./format.js";
import { linePlot } from "./line_plot.js";
import { changeQuery } from "./parts.js";
import { extent, isFiniteNumber, rounded } from "./scale.js";

/** @typedef {import("./curve_data.js").Curve} Curve */
/** @typedef {import("./curve_data.js").Curves} Curves */
/** @typedef {import("./curve_data.js").Task & { label: string, href: string }} Row */
/** @typedef {import("./results.js").Query} Query */
/** @typedef {{ name: string, axis: string, curves: Map<string, Curve> }} Series The curves of one name and axis, by task ID. */

/** @type {string | null} The task whose legend entry has the pointer or the focus. */
let highlighted = null;

/** Returns the IDs of the tasks that the plots leave out. */
export const hiddenTasks = (/** @type {Query} */ query) => new Set(query.hide?.match(/[^,]+/g));

/**
 * Draws the chosen curves of each of `rows`, or nothing if they have no curves.
 * @param {Row[]} rows
 * @param {Curves} curves
 * @param {Query} query
 * @param {boolean} isPage Whether the table has other rows on other pages.
 */
export function curvesFigure(rows, { metrics, found }, query, isPage) {
  const problems = [...new Set(found.flatMap(({ error }) => error ?? []))].map((error) =>
    h("p.under", {}, `Task ${rows.filter((task) => found.some((it) => it.task_id === task.task_id && it.error === error)).map((task) => task.label).join(", ")}: ${error}`));
  if (metrics.length === 0) return problems;
  const all = metrics.map(seriesOf);
  const [first, second] = all;
  const hidden = hiddenTasks(query);
  const tasks = [...rows].sort((a, b) => a.task_id.localeCompare(b.task_id, "en", { numeric: true }))
    // The golden angle keeps neighbouring hues apart.
    .map((task, at) => ({ ...task, style: { "--hue": String((163 + 137.5 * at) % 360) } }))
    .filter((task) => all.some(({ curves }) => curves.has(task.task_id)));
  const shown = tasks.filter((task) => !hidden.has(task.task_id));
  /** @type {(series: Series) => Curve[]} */
  const shownOf = ({ curves }) => shown.flatMap((task) => curves.get(task.task_id) ?? []);
  const isShared = second?.axis === first.axis && overlap(shownOf(first), shownOf(second));
  const [from, to, width] = [query.from, query.to, query.smooth].map((text) => (isFiniteNumber(text ?? "") ? Number(text) : undefined));
  const smooth = width !== undefined && width > 0 ? width : undefined;
  /** @type {(start: number | null, end: number | null) => void} */
  const zoom = (start, end) => changeQuery((now) => ({ curve: first.name, from: start ?? now.from, to: end ?? now.to }));
  const plots = (isShared ? [all] : all.map((it) => [it])).map((group, at) => {
    const lines = group.flatMap(({ curves }, index) => shown.flatMap(({ task_id: task, style }) => {
      const points = curves.get(task);
      return points ? [{ task, style, points, isDashed: index > 0, isDimmed: shown.some((it) => it.task_id === highlighted) && highlighted !== task }] : [];
    }));
    const [names, { axis }] = [group.map(({ name }) => name).join(" and "), group[0]];
    const [picture, isLogarithmic] = linePlot(`plot ${at}`, `${names} against ${axis}`, lines, axis === first.axis ? { from, to, smooth, zoom } : {});
    const title = h("p.under.title", { key: `title ${at}` }, group.map(({ name }, index) => h("span", { "data-line": isShared && (index > 0 ? "dashed" : "solid") }, name)), `against ${axis}`);
    return { parts: [second && title, picture], scaleNote: isLogarithmic && `Logarithmic scale for ${names}. ` };
  });
  const names = [...new Set(found.flatMap(({ curves }) => curves.map((curve) => curve.name)))].sort();
  const missing = [query.curve, query.curve2].filter((name) => name !== undefined && !names.includes(name));
  const drawn = all.flatMap(shownOf);
  return h("figure.curves", { key: "curves" },
    controls(all, names, found, { from, to, smooth }),
    plots.map(({ parts }) => parts),
    legend(tasks, all, hidden),
    h("figcaption.under", {},
      missing.map((name) => `No task here has the curve ${name}. `),
      "Drag across the plot to zoom. ",
      isPage && "The plot has the tasks on this page of the table. ",
      tasks.length < rows.length && `${many(rows.length - tasks.length, "task")} without ${second ? "these curves" : "this curve"}. `,
      plots.map(({ scaleNote }) => scaleNote),
      second && second.axis !== first.axis && `Zoom and smoothing apply only to ${first.name}. `,
      drawn.some(({ values }) => values.includes(null)) && "Values such as NaN leave gaps. ",
      drawn.some(({ thinned }) => thinned) && ["Long curves are thinned, and keep their lowest and highest values. ", smooth && "Smoothing uses only the points that are left."]),
    problems);
}

/**
 * A name can have curves with several axes. This chooses the axis of the longest.
 * @type {(metric: import("./curve_data.js").Metric) => Series}
 */
function seriesOf({ name, tasks }) {
  const named = [...tasks].flatMap(([id, { curves }]) => curves.filter((it) => it.name === name && it.steps.length > 0).map((curve) => ({ id, curve })));
  const axis = [...named].sort((a, b) => b.curve.steps.length - a.curve.steps.length)[0]?.curve.axis ?? "step";
  return { name, axis, curves: new Map(named.filter(({ curve }) => curve.axis === axis).map(({ id, curve }) => [id, curve])) };
}

/**
 * Whether the ranges of values of two groups of curves overlap, so that one scale suits both.
 * @type {(one: Curve[], other: Curve[]) => boolean}
 */
function overlap(one, other) {
  const [a, b] = [one, other].map((curves) => extent(curves.flatMap(({ values }) => values.filter((value) => value !== null))));
  return a[0] <= b[1] && b[0] <= a[1];
}

/**
 * Draws the menus of curves and of smoothing, and the range of steps.
 * @type {(all: Series[], names: string[], found: Curves["found"], view: import("./line_plot.js").View) => Element}
 */
function controls([first, second], names, found, { from, to, smooth }) {
  /** @type {(name: string) => (event: { target: HTMLInputElement }) => void} */
  const set = (name) => ({ target: { value } }) => {
    const hasOtherAxis = name === "curve" && !found.some(({ curves }) => curves.some((it) => it.name === value && it.axis === first.axis));
    // Naming the curve keeps new values from changing the default one.
    changeQuery(() => ({ curve: first.name, [name]: value, ...(hasOtherAxis && { from: null, to: null, smooth: null }) }));
  };
  /** @type {(label: string, name: string, value: string, options: string[][]) => Element} */
  const menu = (label, name, value, options) => h("label", {}, `${label} `,
    h("select", { name, value, onchange: set(name) }, options.map(([it, text = it]) => h("option", { key: it, value: it }, text))));
  /** @type {(name: string, value: number | undefined, placeholder: string) => Element} */
  const bound = (name, value, placeholder) => h("input", { name, type: "number", step: "any", value: String(value ?? ""), placeholder, "aria-label": `${placeholder} ${first.axis}`, onchange: set(name) });
  const widths = [...new Set([...smoothingWidths([...first.curves.values()]), smooth ?? []].flat())].sort((a, b) => a - b);
  return h("div.choices", { key: "controls" },
    menu("Curve", "curve", first.name, names.map((it) => [it])),
    names.length > 1 && menu("and", "curve2", second?.name ?? "", [["", "no other"], ...names.filter((it) => it !== first.name).map((it) => [it])]),
    menu("Smoothing", "smooth", String(smooth ?? ""), [["", "none"], ...widths.map((it) => [String(it), `window of ${it < 1 ? it : count(it)}`])]),
    h("span", {}, `${first.axis} `, bound("from", from, "first"), " to ", bound("to", to, "last")),
    (from ?? to) !== undefined && h("button.reset", { type: "button", onclick: () => changeQuery(() => ({ from: null, to: null })) }, "Reset zoom"));
}

/**
 * Returns round widths from a hundredth of the range of steps up to all of it.
 * @type {(curves: Curve[]) => number[]}
 */
function smoothingWidths(curves) {
  const steps = curves.flatMap((it) => it.steps);
  const [first, last] = extent(steps);
  const power = Math.floor(Math.log10(last - first));
  // A narrower window has no other whole step.
  const least = Math.max((last - first) / 100, steps.every(Number.isInteger) ? 3 : 0);
  return [-2, -1, 0].flatMap((shift) => [1, 2, 5].map((factor) => Number(`${factor}e${power + shift}`))).filter((it) => it >= least && it <= last - first);
}

/**
 * Draws each task's switch, parameters and last values.
 * @type {(tasks: (Row & { style: Record<string, string> })[], all: Series[], hidden: Set<string>) => Element}
 */
function legend(tasks, all, hidden) {
  const varied = [...new Set(tasks.flatMap((task) => Object.keys(task.parameters ?? {})))].filter((key) => new Set(tasks.map((task) => task.parameters?.[key])).size > 1);
  const last = all.map(({ curves }) => rounded(tasks.map(({ task_id: id }) => (curves.has(id) ? String(curves.get(id)?.values.at(-1) ?? "not finite") : "–"))));
  /** @type {(task: string | null) => void} */
  const highlight = (task) => {
    highlighted = task;
    for (const path of document.querySelectorAll(".curves path")) path.toggleAttribute("data-dimmed", task !== null && !hidden.has(task) && path.getAttribute("data-task") !== task);
  };
  /** @type {(id: string) => void} */
  const toggle = (id) => changeQuery((query) => {
    const ids = hiddenTasks(query);
    if (!ids.delete(id)) ids.add(id);
    return { curve: all[0].name, hide: [...ids].join() };
  });
  return h("div.tasks", { key: "legend" }, tasks.map(({ task_id: id, label, href, parameters, style }, at) => {
    const [enter, leave] = [() => highlight(id), () => highlight(null)];
    return h("span", { key: id, style },
      h("button", { type: "button", role: "checkbox", "aria-checked": String(!hidden.has(id)), "aria-label": `Plot task ${label}`, title: hidden.has(id) ? "Show" : "Hide", onclick: () => toggle(id) }),
      h("a", { href, onpointerenter: enter, onfocus: enter, onpointerleave: leave, onblur: leave, onclick: leave },
        `Task ${label} `, h("span.quiet", {}, varied.map((key) => `${key}=${parameters?.[key] ?? "–"} `)), h("b", {}, last.map((texts) => texts[at]).join(", "))));
  }));
}
