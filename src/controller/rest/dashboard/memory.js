// The leader changes that this page has seen. They last as long as the tab, also when it is reloaded.

const LEADERS = "drigs-leaders";
const MOST_LEADERS = 50;

const leaders = restore(LEADERS) ?? [];

/** `{ at, leader, term }`, newest first; `leader` is `null` while nobody led. */
export const seenLeaders = () => leaders;

/** Whether that is news. */
export function rememberLeader(leader, term, at) {
  if (leaders.length && leaders[0].leader === leader) return false;
  leaders.unshift({ at, leader, term });
  leaders.splice(MOST_LEADERS);
  keep(LEADERS, leaders);
  return leaders.length > 1;
}

function restore(name) {
  return JSON.parse(sessionStorage.getItem(name));
}

function keep(name, value) {
  sessionStorage.setItem(name, JSON.stringify(value));
}
