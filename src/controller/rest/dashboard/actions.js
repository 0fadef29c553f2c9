// Buttons and links that make a request. None fires twice, and each shows its failure.

import { Refusal, ask, describe, isPermanent } from "./api.js";
import { say, warn } from "./dialog.js";
import { h } from "./dom.js";

/** A plain link cannot carry the access token, so the browser buffers each download. Larger ones are left to `drigs cp`. */
export const MAX_DOWNLOAD_BYTES = 2 ** 30;
/** Time that the browser gets to start saving a buffered download before its memory is released. */
const SAVE_TIMEOUT_MS = 60_000;
/** An action's button can be replaced by its opposite, which the second half of a double click must not press. */
const DOUBLE_CLICK_MS = 500;

let isBusy = false;
/** @type {Set<string>} */
const followed = new Set();

/**
 * @typedef {object} Action
 * @property {string} text
 * @property {string} subject What the action changes, such as `job 12`.
 * @property {() => Promise<any>} [confirm] Returns the user's answer, or null for a no.
 * @property {(answer: any) => Promise<unknown>} send Settles once the page shows the outcome.
 */

/**
 * Returns the button of an action. All such buttons are disabled while one of them is at work.
 * @type {(action: Action, name?: string) => Element}
 */
export function actionButton({ text, subject, confirm, send }, name = "button") {
  const onclick = async (/** @type {MouseEvent} */ event) => {
    if (isBusy || event.detail > 1 || document.querySelector("dialog[open]")) return;
    const answer = confirm && await confirm();
    if (answer === null) return;
    setBusy(true);
    warn();
    const doubleClick = confirm || new Promise((resolve) => setTimeout(resolve, DOUBLE_CLICK_MS));
    await send(answer).catch((error) => {
      const isRefused = isPermanent(error) || error.status === 429;
      warn(`${text} ${subject} failed.`, describe(error), isRefused ? "" : "It may still take effect, so check before you repeat it.");
    });
    await doubleClick;
    setBusy(false);
  };
  return h(name, { type: "button", key: text, onclick, "data-action": true, "aria-label": `${text} ${subject}`, "aria-disabled": String(isBusy) }, text);
}

/**
 * Returns a link's click handler, which runs `follow` unless that is still running for the same address.
 * @type {(href: string, failure: string, follow: () => Promise<void>) => (event: MouseEvent) => Promise<void>}
 */
export function followOnce(href, failure, follow) {
  return async (event) => {
    event.preventDefault();
    if (followed.has(href) || event.detail > 1) return;
    followed.add(href);
    await follow().catch((error) => warn(failure, error instanceof Refusal ? describe(error) : "The connection was lost. Try again."));
    followed.delete(href);
  };
}

/**
 * Returns a link that fetches `href` with the access token and saves the response as the file `name`.
 * @type {(text: string, href: string, name: string) => Element}
 */
export function downloadLink(text, href, name) {
  const onclick = followOnce(href, `The download of ${name} failed.`, async () => {
    say(`Downloading ${name}`);
    const url = URL.createObjectURL(await (await ask(href)).blob());
    h("a", { href: url, download: name }).click();
    setTimeout(() => URL.revokeObjectURL(url), SAVE_TIMEOUT_MS);
  });
  return h("a", { href, download: name, onclick }, text);
}

/** @param {boolean} value */
function setBusy(value) {
  isBusy = value;
  for (const button of document.querySelectorAll("[data-action]")) button.setAttribute("aria-disabled", String(value));
}
