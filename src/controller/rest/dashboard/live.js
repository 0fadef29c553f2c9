// What changes in the cluster, as this page learns of it.
//
// Other controllers are out of a page's reach, so all it can tell is whether this one is there and knows a leader.

const LOOK_EVERY = 1000;
const HIDDEN_LOOK_EVERY = 5000;
const PATIENCE = 5000;

/** Tells the controller's `{ id, leader, term, applied }` again and again, or `{ isGone: true }` where it does not answer. */
export async function follow(tell) {
  for (;;) {
    const health = await look();
    if (health) tell(health);
    await pause();
  }
}

/** Waits until the page should ask for news again, or `times` as long. */
export function pause(times = 1) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", end);
      resolve(undefined);
    };
    const timer = setTimeout(end, times * (document.hidden ? HIDDEN_LOOK_EVERY : LOOK_EVERY));
    document.addEventListener("visibilitychange", end);
  });
}

async function look() {
  try {
    const response = await fetch("v1/health", { cache: "no-store", signal: AbortSignal.timeout(PATIENCE) });
    // Without a leader it answers 503, and says so. A proxy's own error has no ID.
    const health = await response.json();
    return response.status === 429 ? null : "id" in health ? health : { isGone: true };
  } catch {
    return { isGone: true };
  }
}
