// Questions to the reader, and what is said in between.

import { h, patch } from "./dom.js";

/**
 * Asks, and answers with what was typed (`true` where there is no field), or with `null` for a no.
 * Esc and the second button are a no, unless it must be answered.
 * @param {{ title: string, text: string, field?: { label: string, type?: string, value?: string }, yes: string, no?: string, danger?: boolean, mustAnswer?: boolean }} _
 * @returns {Promise<any>}
 */
export function question({ title, text, field, yes, no = "Cancel", danger = false, mustAnswer = false }) {
  const input = field && h("input", { name: "answer", type: field.type ?? "text", value: field.value ?? "", required: mustAnswer, autocomplete: "off", autofocus: true });
  const form = h("form", { method: "dialog" },
    h("h2", { id: "question" }, title),
    h("p", {}, text),
    input && h("label", {}, field.label, input),
    h("div.actions", {},
      !mustAnswer && h("button", { type: "button", onclick: () => dialog.close() }, no),
      h(danger ? "button.danger" : "button.primary", { type: "submit", value: "yes" }, yes)));
  const dialog = show(form, "question");
  // The double click that opened it must not answer it.
  dialog.addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
  if (mustAnswer) dialog.addEventListener("cancel", (event) => event.preventDefault());
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      if (dialog.returnValue === "yes") return resolve(input ? input.value : true);
      // A browser may close it all the same when Esc is pressed twice.
      resolve(mustAnswer ? question({ title, text, field, yes, mustAnswer }) : null);
    });
  });
}

const KEYS = [
  ["/", "search jobs"],
  ["j  k", "next and previous row"],
  ["Enter", "open the selected row"],
  ["n  p", "older and newer page"],
  ["1 … 8", "go to a view"],
  ["Esc", "back to the list, or out of a field"],
  ["?", "this help"],
];

export function help() {
  show(h("form", { method: "dialog" },
    h("h2", { id: "keys" }, "Keyboard shortcuts"),
    h("dl.keys", {}, KEYS.map(([keys, what]) => [h("dt", {}, keys.split("  ").map((key) => h("kbd", {}, key))), h("dd", {}, what)])),
    h("div.actions", {}, h("button.primary", { type: "submit" }, "Close"))), "keys");
}

function show(form, labelledBy) {
  const dialog = h("dialog", { "aria-labelledby": labelledBy }, form);
  document.body.append(dialog);
  dialog.addEventListener("close", () => dialog.remove());
  dialog.showModal();
  return dialog;
}

const said = document.getElementById("said");
const warning = document.getElementById("warning");
let silence;

/** A line that goes away by itself. */
export function say(text) {
  said.textContent = text;
  clearTimeout(silence);
  silence = setTimeout(() => (said.textContent = ""), 6000);
}

/** A message that stays until it is dismissed or replaced. Without a `title`, removes the last one. */
export function warn(title = "", ...sentences) {
  if (title) said.textContent = "";
  warning.hidden = !title;
  patch(warning, title ? [h("p", {}, h("b", {}, title), " ", sentences.join(" ")), h("button.small", { type: "button", onclick: () => warn() }, "Dismiss")] : []);
}
