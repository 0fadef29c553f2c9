// Questions to the reader, and what is said in between.

import { h } from "./dom.js";

/**
 * Asks, and answers with what was typed (`true` where there is no field), or with `null` for a no.
 * Esc and the second button are a no, unless it must be answered.
 */
export function question({ title, text, field, yes, no = "Cancel", danger = false, mustAnswer = false }) {
  const input = field && h("input", { name: "answer", type: field.type ?? "text", required: mustAnswer, autocomplete: "off", autofocus: true });
  const form = h("form", { method: "dialog" },
    h("h2", { id: "question" }, title),
    h("p", {}, text),
    input && h("label", {}, field.label, input),
    h("div.actions", {},
      !mustAnswer && h("button", { type: "button", onclick: () => dialog.close() }, no),
      h(danger ? "button.danger" : "button.primary", { type: "submit", value: "yes" }, yes)));
  const dialog = show(form, "question");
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

let silence;

/** A line that goes away by itself. */
export function say(text) {
  const place = document.getElementById("said");
  place.textContent = text;
  clearTimeout(silence);
  silence = setTimeout(() => (place.textContent = ""), 6000);
}
