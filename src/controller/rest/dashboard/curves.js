// The figure that overlays one or two curves of several tasks or groups. The page's address holds its view.

import { smoothingOf } from "./curve_data.js";
import { h } from "./dom.js";
import { capital, many } from "./format.js";
import { colour, highlight, linePlot } from "./line_plot.js";
import { changeQuery } from "./parts.js";
import { extent, isFiniteNumber, rounded } from "./scale.js";

/** @typedef {import("./curve_data.js").Curves} Curves */
/** @typedef {import("./curve_data.js").Line} Line */
/** @typedef {import("./results.js").Query} Query */
/** @typedef {{ id: string, title: string, href?: string, parameters?: Record<string, string> }} Entry A task or a group in the legend. */

/** Widths of the smoothing window, in percent of a curve's points. */
const WINDOWS = [1, 2, 5, 10, 20, 50];

/** Returns the IDs of the tasks or groups that the plots leave out. */
export const hiddenRows = (/** @type {Query} */ query) => new Set(query.hide?.match(/[^,]+/g));

/**
 * Draws the chosen curves of each of `rows`, or only the problems if they have no curves.
 * @param {Entry[]} rows
 * @param {"task" | "group"} noun What a row is.
 * @param {Curves} curves
 * @param {Query} query
 * @param {boolean} isPage Whether the table has other rows on other pages.
 */
export function curvesFigure(rows, noun, { metrics, listed, problems }, query, isPage) {
  const notes = problems.map((text) => h("p.under", {}, capital(text)));
  // `src/worker/data/curves/summary.rs` defines the text.
  if (problems.some((it) => it.includes("some curves are left out"))) {
    const onchange = (/** @type {{ target: HTMLInputElement }} */ { target }) => changeQuery(() => ({ curve: target.value, from: null, to: null }));
    notes.push(h("label.under", { key: "named" }, "Name of another curve ", h("input", { name: "named", onchange })));
  }
  if (metrics.length === 0) return notes;
  const { key: curve } = metrics[0];
  const hidden = hiddenRows(query);
  const all = metrics.map(({ lines }) => lines.filter(({ row }) => rows.some(({ id }) => id === row)));
  const entries = [...rows].sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }))
    // The golden angle keeps neighbouring hues apart.
    .map((row, at) => ({ ...row, hue: (163 + 137.5 * at) % 360, lines: all.flat().filter((line) => line.row === row.id) }))
    .filter(({ lines }) => lines.length > 0);
  const shown = all.map((lines) => entries.filter(({ id }) => !hidden.has(id)).flatMap(({ id, title, hue }) => lines.filter(({ row }) => row === id).map((line) => ({ ...line, label: title, hue }))));
  const axes = [...new Set(all.flat().map((line) => line.axis))];
  const axis = axes.find((it) => it === query.axis) ?? axes[0] ?? "step";
  const [from, to] = [query.from, query.to].map((text) => (isFiniteNumber(text ?? "") ? Number(text) : undefined));
  /** @type {(start: number | null, end: number | null) => void} */
  const zoom = (start, end) => changeQuery((now) => ({ curve, from: start ?? now.from, to: end ?? now.to }));
  const plots = plotsOf(shown, [...new Set([axis, ...axes])]).map((lines, at) => {
    const names = [...new Set(lines.map(({ name }) => name))];
    const dashOf = (/** @type {string} */ name) => (name === names[0] ? [] : [2 + (4 * names.indexOf(name)) % 14, 3]);
    const own = lines[0].axis;
    const [picture, isLogarithmic] = linePlot(`plot ${at}`, `${names.join(" and ")} against ${own}`, lines.map((it) => ({ ...it, dash: dashOf(it.name) })), own === axis ? { from, to, zoom } : {});
    const sample = (/** @type {string} */ name) => names.length > 1 && h("svg", {}, h("line", { x2: "100%", y1: "50%", y2: "50%", "stroke-dasharray": dashOf(name).join() }));
    return [h("p.under.title", { key: `title ${at}` }, names.map((name) => h("span", {}, sample(name), name)), `against ${own}`, isLogarithmic && ", on a logarithmic scale"), picture];
  });
  return h("figure.curves", { key: "curves" },
    controls(metrics, listed, query, axis, [from, to]),
    plots,
    legend(entries, hidden, curve),
    h("figcaption.under", {},
      metrics.map(({ key }, at) => all[at].length === 0 && problems.length === 0 && `No task here has the curve ${key}. `),
      plots.length > 0 && "Point at a line for its exact values, and drag across the plot to zoom. ",
      isPage && `The plot has the ${noun}s on this page of the table. `,
      entries.length > 0 && entries.length < rows.length && `${many(rows.length - entries.length, noun)} without ${metrics.length > 1 ? "these curves" : "this curve"}. `,
      axes.length > 1 && `Curves without the axis ${axis} have a plot of their own, which is not zoomed. `,
      explain(shown.flat())),
    notes);
}

/**
 * Divides the lines of the metrics into plots: one for each axis, or two if no scale suits both metrics.
 * @type {<T extends Line>(metrics: T[][], axes: string[]) => T[][]}
 */
function plotsOf(metrics, axes) {
  return axes.flatMap((axis) => {
    const parts = metrics.map((lines) => lines.filter((it) => it.axis === axis)).filter((lines) => lines.length > 0);
    const [a, b] = parts.map((lines) => extent(lines.flatMap(({ values }) => values.filter((value) => value !== null))));
    return b && a[0] <= b[1] && b[0] <= a[1] ? [parts.flat()] : parts;
  });
}

/** Says what the plots of `lines` mark or leave out. */
function explain(/** @type {Line[]} */ lines) {
  return [
    lines.some((it) => it.spread) && "A line is the mean of a group's tasks, and its band is one standard deviation to each side. Long curves are also averaged over short ranges of steps. ",
    lines.some(({ spread }) => spread?.count.some((it) => it < spread.tasks)) && "At some steps, only some of the tasks have a finite value. ",
    lines.some((it) => it.abandoned) && "A cross marks a point that a rollback abandoned, which does not rank. ",
    lines.some((it) => it.values.includes(null)) && "Values such as NaN leave gaps. ",
    lines.some((it) => it.smoothed) && "The strong line is a moving mean of all points, and the faint one has the logged values. ",
    lines.some((it) => it.thinned) && ["Long curves are thinned, and keep their lowest and highest values. For all points, use ", h("code", {}, "drigs results --curves --key NAME --all-points"), ". "],
  ];
}

/**
 * Draws the menus of curves, axes and smoothing, and the range of steps.
 * @type {(metrics: Curves["metrics"], listed: Curves["listed"], query: Query, axis: string, range: (number | undefined)[]) => Element}
 */
function controls(metrics, listed, query, axis, [from, to]) {
  const [first, second = ""] = metrics.map(({ key }) => key);
  const curvesOf = (/** @type {string} */ key) => listed.filter(({ name, tag }) => name === key || tag === key);
  /** @type {(name: string) => (event: { target: HTMLInputElement }) => void} */
  const set = (name) => ({ target: { value } }) => {
    const hasOtherAxis = name === "axis" || (name === "curve" && !curvesOf(value).some((it) => it.axis === axis));
    // Naming the curve keeps new values from changing the default one.
    changeQuery(() => ({ curve: first, [name]: value, ...(hasOtherAxis && { from: null, to: null }) }));
  };
  /** @type {(label: string, name: string, value: string, options: string[], textOf?: (option: string) => string) => Element} */
  const menu = (label, name, value, options, textOf = String) => h("label", {}, `${label} `,
    h("select", { name, value, onchange: set(name) }, [...new Set([...options, value])].map((it) => h("option", { key: it, value: it }, textOf(it)))));
  /** @type {(name: string, value: number | undefined, placeholder: string) => Element} */
  const bound = (name, value, placeholder) => h("input", { name, type: "number", step: "any", value: String(value ?? ""), placeholder, "aria-label": `${placeholder} ${axis}`, onchange: set(name) });
  const names = [...new Set(listed.flatMap(({ name, tag = name }) => [name, tag]))].sort();
  const axes = new Set(metrics.flatMap(({ key, lines }) => [...lines, ...curvesOf(key)]).flatMap((it) => it.axes ?? it.axis));
  return h("div.choices", { key: "controls" },
    menu("Curve", "curve", first, names),
    (names.length > 1 || second !== "") && menu("and", "curve2", second, ["", ...names.filter((it) => it !== first)], (it) => it || "no other"),
    (axes.size > 1 || query.axis !== undefined) && menu("against", "axis", query.axis ?? "", ["", ...axes], (it) => it || "its own axis"),
    menu("Smoothing", "smooth", smoothingOf(query) ?? "", ["", ...WINDOWS.map((it) => String(it / 100))], (it) => (it ? `${Number((100 * Number(it)).toPrecision(6))} % of the points` : "none")),
    h("span", {}, `${axis} `, bound("from", from, "first"), " to ", bound("to", to, "last")),
    (from ?? to) !== undefined && h("button.reset", { type: "button", onclick: () => changeQuery(() => ({ from: null, to: null })) }, "Reset zoom"));
}

/**
 * Draws each entry's switch, title and parameters, and a task's last values. The table has those of a group.
 * @type {(entries: (Entry & { hue: number, lines: Line[] })[], hidden: Set<string>, curve: string) => Element}
 */
function legend(entries, hidden, curve) {
  const varied = [...new Set(entries.flatMap((it) => Object.keys(it.parameters ?? {})))].filter((key) => new Set(entries.map((it) => it.parameters?.[key])).size > 1);
  const all = entries.flatMap(({ lines }) => lines);
  const last = rounded(all.map(({ values }) => String(values.length > 0 ? values.at(-1) ?? "not finite" : "–")));
  const hasOneName = new Set(all.map(({ name }) => name)).size === 1;
  /** @type {(id: string) => void} */
  const toggle = (id) => changeQuery((query) => {
    const ids = hiddenRows(query);
    if (!ids.delete(id)) ids.add(id);
    return { curve, hide: [...ids].join() };
  });
  return h("div.tasks", { key: "legend" }, entries.map(({ id, title, href, parameters, hue, lines }) => {
    const [enter, leave] = [() => highlight(id), () => highlight(null)];
    return h("span", { key: id, style: { "--line": colour(hue) } },
      h("button", { type: "button", role: "checkbox", "aria-checked": String(!hidden.has(id)), "aria-label": `Plot ${title}`, title: hidden.has(id) ? "Show" : "Hide", onclick: () => toggle(id) }),
      h("a", { href, onpointerenter: enter, onfocus: enter, onpointerleave: leave, onblur: leave, onclick: leave },
        `${title} `, h("span.quiet", {}, varied.map((key) => `${key}=${parameters?.[key] ?? "–"} `)),
        h("b", {}, lines.filter((line) => !line.spread).map((line) => `${hasOneName ? "" : `${line.name} `}${last[all.indexOf(line)]}`).join(", "))));
  }));
}
