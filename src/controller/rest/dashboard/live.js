// What changes in the cluster, as this page hears of it.
//
// The controller sends events. While it sends none it is asked each second, and the stream is tried again at growing
// distances. Other controllers are out of a page's reach, so all it can tell is whether this one is there and knows a leader.

import { ask, events, get } from "./api.js";

// The controller says something every 10 s at least.
const SILENCE = 15_000;
const LOOK_EVERY = 1000;
const HIDDEN_LOOK_EVERY = 30_000;
const LONGEST_PAUSE = 16_000;

let streaming = false;

/**
 * Tells `{ link, leader, term, applied, answered_by, status }` again and again, for as long as the page is open.
 * `link` is `live`, `polling`, or `gone` where this controller does not answer; then nothing else is known.
 */
export function follow(tell) {
  stream(tell);
  poll(tell);
}

async function stream(tell) {
  for (let pause = 250; ; pause = Math.min(pause * 2, LONGEST_PAUSE)) {
    const connection = new AbortController();
    let heard = performance.now();
    // Browsers open six connections to one place: a page that nobody sees leaves its own to others.
    const watchdog = setInterval(() => {
      if (document.hidden || performance.now() - heard > SILENCE) connection.abort();
    }, SILENCE / 3);
    try {
      const response = await ask("v1/watch", { headers: { Accept: "text/event-stream" }, signal: connection.signal });
      for await (const { data } of events(response.body)) {
        heard = performance.now();
        streaming = true;
        pause = 250;
        tell({ link: "live", ...JSON.parse(data) });
      }
    } catch {
      // `poll` tells how things stand.
    }
    clearInterval(watchdog);
    streaming = false;
    await sleep(pause);
    if (document.hidden) await visible();
  }
}

async function poll(tell) {
  for (;;) {
    if (!streaming) {
      const news = await look();
      if (!streaming) tell(news);
    }
    await (document.hidden ? Promise.race([sleep(HIDDEN_LOOK_EVERY), visible()]) : sleep(LOOK_EVERY));
  }
}

async function look() {
  let health;
  try {
    // Without a leader it answers 503, and says so.
    const response = await fetch("v1/health", { cache: "no-store", signal: AbortSignal.timeout(3000) });
    health = await response.json();
  } catch {
    return { link: "gone" };
  }
  const { leader, term, applied, id } = health;
  const status = leader ? await get("v1/status").catch(() => null) : null;
  return { link: "polling", leader, term, applied, answered_by: id, status };
}

function visible() {
  return new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}

const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
