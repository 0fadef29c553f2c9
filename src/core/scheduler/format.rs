//! Formats the names, times and lists in explanations.

use crate::{
    model::{Timestamp, WorkerId},
    state::State,
};

/// Maximum number of entries that a list shows individually. The rest are only counted.
pub(super) const MAX_LISTED: usize = 5;

/// Returns the closing "and N more" line of a truncated list, or `None` if all entries are shown.
pub(super) fn more(total: usize, description: &str) -> Option<String> {
    (total > MAX_LISTED).then(|| format!("and {} more {description}", total - MAX_LISTED))
}

/// Returns the workers' names, separated by commas.
pub(super) fn names<'a>(state: &State, ids: impl IntoIterator<Item = &'a WorkerId>) -> String {
    let name =
        |id: &WorkerId| state.workers.get(id).map_or(id.to_string(), |it| it.name.to_string());
    ids.into_iter().map(name).collect::<Vec<_>>().join(", ")
}

/// Formats a time relative to `now`: `5m ago` or `in 5m`.
pub(super) fn relative_time(at: Timestamp, now: Timestamp) -> String {
    if at <= now { format!("{} ago", now.since(at)) } else { format!("in {}", at.since(now)) }
}

/// Formats the time of an expected event: `in 5m`, or `any moment now` if the event is overdue.
pub(super) fn expected_time(at: Timestamp, now: Timestamp) -> String {
    if at <= now { String::from("any moment now") } else { relative_time(at, now) }
}

/// Formats an upper bound on a time: `in 5m at the latest`.
pub(super) fn latest_time(at: Timestamp, now: Timestamp) -> String {
    let latest = if at > now { " at the latest" } else { "" };
    format!("{}{latest}", expected_time(at, now))
}
