// Numbers with their units, and times as people say them.

import { h } from "./dom.js";

const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

// Made once: each costs more than a hundred uses.
const EXACTLY = new Intl.DateTimeFormat(undefined, { dateStyle: "full", timeStyle: "long" });
const CLOCK = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit" });
const DATE_TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });
const NUMBER = new Intl.NumberFormat("en");

/** How far this machine's clock is behind the cluster's, where that is more than a moment. */
let behind = 0;

export function setClock(serverTime) {
  const difference = serverTime - Date.now();
  behind = Math.abs(difference) > 5000 ? difference : 0;
}

export const now = () => Date.now() + behind;

/** Milliseconds since the epoch, of an RFC 3339 text or of such a number. */
export const moment = (time) => (typeof time === "string" ? Date.parse(time) : time);

/** `3 min ago`, with the exact time in its title; it keeps itself up to date. */
export function ago(time, otherwise = "–") {
  if (time === null || time === undefined) return otherwise;
  const at = moment(time);
  return h("time", { datetime: new Date(at).toISOString(), title: EXACTLY.format(at) }, relative(at));
}

setInterval(() => {
  for (const element of document.querySelectorAll("time")) {
    const text = relative(Date.parse(element.dateTime));
    if (element.textContent !== text) element.textContent = text;
  }
}, 1000);

function relative(at) {
  const past = now() - at;
  if (Math.abs(past) < 1000) return "now";
  return past > 0 ? `${duration(past)} ago` : `in ${duration(-past)}`;
}

/** Two units at most, and the second only where it matters: `45 s`, `12 min`, `3 h 20 min`, `2 d 4 h`. */
export function duration(milliseconds) {
  if (milliseconds < MINUTE) return `${Math.floor(milliseconds / 1000)} s`;
  if (milliseconds < HOUR) return `${Math.floor(milliseconds / MINUTE)} min`;
  const [big, bigUnit, small, smallUnit] = milliseconds < DAY ? [HOUR, "h", MINUTE, "min"] : [DAY, "d", HOUR, "h"];
  const rest = Math.floor((milliseconds % big) / small);
  const whole = `${Math.floor(milliseconds / big)} ${bigUnit}`;
  return rest ? `${whole} ${rest} ${smallUnit}` : whole;
}

/** @type {(milliseconds: number) => string} */
export const shortDuration = (milliseconds) => (milliseconds < 999.5 ? `${Math.round(milliseconds)} ms` : milliseconds < 10_000 ? `${(milliseconds / 1000).toFixed(1)} s` : duration(milliseconds));

/** The time of day, with the date unless it is today. */
export function clock(time) {
  const isToday = new Date(time).toDateString() === new Date(now()).toDateString();
  return (isToday ? CLOCK : DATE_TIME).format(time);
}

/** `Jan 4, 2027, 2:30 PM (in 10 d)` */
export const clockAndAge = (time) => h("span", {}, `${clock(moment(time))} (`, ago(time), ")");

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** `34.1 GiB` */
export function bytes(count) {
  if (count === null || count === undefined) return "–";
  const power = unitOf(count);
  return `${scaled(count, power)} ${UNITS[power]}`;
}

/** `34.1` and `80 GiB`: both in the unit of the whole. */
export function bytesBeside(part, whole) {
  const power = unitOf(whole);
  return [scaled(part, power), `${scaled(whole, power)} ${UNITS[power]}`];
}

/** `34.1 of 80 GiB` */
export const bytesOf = (part, whole) => bytesBeside(part, whole).join(" of ");

function unitOf(count) {
  return count < 1 ? 0 : Math.min(Math.floor(Math.log2(count) / 10), UNITS.length - 1);
}

function scaled(count, power) {
  const value = count / 1024 ** power;
  return value >= 100 ? Math.round(value) : Number(value.toFixed(1));
}

/** `12,408` */
export const count = (number) => NUMBER.format(number ?? 0);

/** `1 task`, `12 tasks` */
export const many = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

export const percent = (part, whole) => (whole ? Math.round((100 * part) / whole) : 0);

/** `GPU_FAULT` as people read it: `GPU fault`. */
export function words(constant) {
  const text = constant.toLowerCase().replaceAll("_", " ").replace(/\b(gpu|vram)\b/g, (name) => name.toUpperCase());
  return capital(text);
}

export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
