// How plots choose, scale and round their values.

/**
 * @typedef {object} Scale
 * @property {(text: string | number) => number} position From 0 to 1.
 * @property {[number, string][]} ticks Positions and their labels.
 * @property {boolean} [isLogarithmic]
 */

export const MAX_TICKS = 6;

/** Whether a name counts progress, which makes a poor first plot. */
export const isCounter = (/** @type {string} */ name) => /^(global_|_)?(step|iteration|iter|epoch)s?$/.test(name);

/**
 * Orders values for the first plot: losses, then scores, then the others.
 * @type {<T extends { name: string }>(items: T[]) => T[]}
 */
export function bestFirst(items) {
  const rank = (/** @type {{ name: string }} */ { name }) => [/loss/i, /acc|score|reward|error|f1|auc/i, /^/].findIndex((it) => it.test(name));
  return [...items].sort((a, b) => rank(a) - rank(b));
}

/** Returns the lowest and the highest of some numbers, which may be too many for `Math.min`. */
export const extent = (/** @type {number[]} */ all) => [all.reduce((a, b) => Math.min(a, b), Infinity), all.reduce((a, b) => Math.max(a, b), -Infinity)];

/**
 * Returns a scale for finite numbers. If allowed, it is logarithmic if they are positive and span two decades or more.
 * @param {(string | number)[]} texts
 * @returns {Scale}
 */
export function numericScale(texts, mayBeLogarithmic = true) {
  const numbers = texts.map(Number);
  const [min, max] = extent(numbers);
  // The margin allows for rounding: 1e-3 / 1e-5 is less than 100.
  const isLogarithmic = mayBeLogarithmic && min > 0 && max / min > 99.999;
  const transform = isLogarithmic ? Math.log10 : Number;
  const [low, high] = [transform(min), transform(max)];
  // Halves keep the difference of two large numbers finite.
  const half = high / 2 - low / 2;
  if (half <= Math.abs(high) * 1e-14) return { position: () => 0.5, ticks: [[0.5, String(rounded([String(min)])[0])]] };
  /** @type {(value: number) => number} */
  const fraction = (value) => (value / 2 - low / 2) / half;
  const minStep = Math.max(half / (MAX_TICKS - 1) * 2, isLogarithmic || numbers.every(Number.isInteger) ? 1 : 0);
  const step = [1, 2, 5, 10].map((factor) => factor * 10 ** Math.floor(Math.log10(minStep))).find((it) => it >= minStep) ?? minStep;
  const ticks = Array.from({ length: MAX_TICKS }, (_, index) => (Math.ceil(low / step - 1e-9) + index) * step).filter((value) => fraction(value) < 1.001);
  /** @type {(value: number) => string} */
  const label = (value) => {
    const short = value.toExponential(14).replace(/\.?0*e/, "e");
    const plain = String(Number(short));
    return plain.length > 6 && short.length < plain.length ? short : plain;
  };
  return { position: (text) => fraction(transform(Number(text))), ticks: ticks.map((value) => [fraction(value), label(isLogarithmic ? 10 ** value : value)]), isLogarithmic };
}

/**
 * Rounds decimal fractions to four significant digits, or to as many as eight if that tells more of them apart.
 * @param {(string | undefined)[]} texts
 */
export function rounded(texts) {
  const candidates = [4, 5, 6, 7, 8].map((digits) => texts.map((text) => {
    if (!text?.includes(".") || !isFiniteNumber(text)) return text;
    const size = Math.abs(+text);
    const short = size < 1e-4 || size >= 1e12 ? (+text).toExponential(digits - 1) : size >= 10 ** (digits - 1) ? (+text).toFixed(0) : (+text).toPrecision(digits);
    return short.length < text.length ? short : text;
  }));
  return candidates.reduce((best, next) => (new Set(next.map(Number)).size > new Set(best.map(Number)).size ? next : best));
}

/**
 * Accepts the finite numbers that Rust's `f64` does. `Number` alone would accept `0x10` and blank text.
 * @param {string} text
 */
export function isFiniteNumber(text) {
  return /^[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?$/i.test(text) && Number.isFinite(Number(text));
}
