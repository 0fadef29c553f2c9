// Signing in and out. A page serves one user: when the credentials change it is loaded again, so nothing that it has read remains.

import { question } from "./dialog.js";

const TOKEN = "drigs-token";
/** The key that `drigs dashboard` requires instead of a token. It is valid until that command exits, and all tabs share it. */
const KEY = "drigs-dashboard-key";
/** When any tab last signed out. A tab that has stored another time forgets its token, even if it was asleep at that moment. */
const SIGNED_OUT = "drigs-signed-out";
const WAS_REFUSED = "drigs-was-refused";
const TIMEOUT_MS = 15_000;

takeKey();
const { token, key } = stored();
let hasEnded = false;
let isRestarting = false;

/** The headers that authenticate this page's requests. */
export const credentials = { ...(token && { Authorization: `Bearer ${token}` }), ...(key && { [KEY]: key }) };
/** False for a user of the controller's own machine, who needs no token. */
export const canSignOut = Boolean(token || key);

addEventListener("hashchange", () => takeKey() && checkSession());
addEventListener("storage", checkSession);
addEventListener("pageshow", checkSession);

/** Never settles if the page's user has left, so that no request of theirs goes on. */
export async function checkSession() {
  const now = stored();
  if (now.token !== token || now.key !== key) restart();
  if (hasEnded) await new Promise(() => {});
}

/** Handles the controller's refusal of the page's credentials. Never settles. */
export async function endSession() {
  if (!hasEnded && token) {
    sessionStorage.clear();
    sessionStorage.setItem(WAS_REFUSED, "true");
  } else if (!hasEnded) {
    blank();
    signIn(true);
  }
  await checkSession();
}

/** Signs out in all tabs. */
export function signOut() {
  localStorage.removeItem(KEY);
  localStorage.setItem(SIGNED_OUT, String(Date.now()));
  checkSession();
}

/**
 * Tries each token with one request, because a controller limits the rate of wrong ones.
 * @param {boolean} mustAnswer
 */
export async function signIn(mustAnswer) {
  let text = sessionStorage.getItem(WAS_REFUSED)
    ? "Your token was revoked or has expired. Enter a new token or “drigs login” line."
    : "Enter your access token, your “drigs login” line or the cluster secret. It is kept until you sign out or close this tab.";
  sessionStorage.removeItem(WAS_REFUSED);
  for (;;) {
    const answer = await question({ title: "Sign in", text, field: { label: "Token or login line", type: "password" }, yes: "Sign in", mustAnswer });
    if (answer === null) return;
    const { token: entered, problem } = parseCredential(answer);
    text = problem ?? await tryToken(entered);
    if (text) continue;
    sessionStorage.setItem(TOKEN, entered);
    return restart();
  }
}

/**
 * Returns why the token cannot be used, or "" if it can.
 * @param {string} candidate
 */
async function tryToken(candidate) {
  const invalid = "Invalid token. Check it for typos, or ask your administrator for a new one.";
  if (!/^[ -~]+$/.test(candidate)) return invalid;
  try {
    const response = await fetch("v1/whoami", { cache: "no-store", headers: { Authorization: `Bearer ${candidate}` }, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return response.ok ? "" : response.status === 401 ? invalid : `Cannot sign in: ${(await response.json()).detail}`;
  } catch {
    return "The controller did not answer. Try again.";
  }
}

/**
 * Returns the `token` in a pasted token or login line, or the `problem` with it. `src/client/rpc/join.rs` defines the line.
 * @param {string} text
 */
function parseCredential(text) {
  const CHECKSUM_BYTES = 4;
  const encoded = /drigs1_([\w-]*)/.exec(text.replace(/\s/g, ""))?.[1];
  if (encoded === undefined) return { token: text.trim() };
  try {
    const line = JSON.parse(atob(encoded.replaceAll("-", "+").replaceAll("_", "/")).slice(0, -CHECKSUM_BYTES));
    return line.for === "user" ? { token: line.token } : { problem: "This line joins a machine. Ask your administrator for a “drigs login” line." };
  } catch {
    return { problem: "This login line is truncated or damaged. Copy the whole line." };
  }
}

/** Moves the key from the address that `drigs dashboard` opened to this origin's storage. Returns whether there was one. */
function takeKey() {
  const given = /^#key=(\w+)$/.exec(location.hash)?.[1];
  if (!given) return false;
  localStorage.setItem(KEY, given);
  history.replaceState(null, "", "#/");
  return true;
}

function stored() {
  const signedOut = localStorage.getItem(SIGNED_OUT) ?? "";
  if ((sessionStorage.getItem(SIGNED_OUT) ?? signedOut) !== signedOut) {
    sessionStorage.clear();
    history.replaceState(null, "", "#/");
  }
  sessionStorage.setItem(SIGNED_OUT, signedOut);
  return { token: sessionStorage.getItem(TOKEN), key: localStorage.getItem(KEY) };
}

function blank() {
  hasEnded = true;
  for (const element of document.querySelectorAll(".rail, .page, dialog")) element.remove();
}

function restart() {
  if (isRestarting) return;
  isRestarting = true;
  blank();
  location.reload();
}
