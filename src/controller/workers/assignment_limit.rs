//! Keeps a worker's assignments within one message.
//!
//! Every message lists all assignments, and a worker stops what is not listed. So when they do not fit, the newest attempts that
//! have not started are held back until earlier ones have started or ended. This needs nothing from the worker, and so works with
//! all versions.

use std::collections::BTreeSet;

use drigs_core::model::{Assignment, AttemptId, Collect as _, PartStatus, WorkerId};
use drigs_core::state::State;

/// Maximum size in bytes of the attempts that run or may start. A message can have 16 MiB.
const MAX_BYTES: usize = 8 << 20;
/// Additional bytes for stopping attempts that have not started. These end at once, which makes room for the next.
const MAX_STOP_BYTES: usize = 2 << 20;

/// Returns the assignments to send to `worker`, in their original order. `sent` has the attempts of the previous message, which
/// the worker may have started.
pub fn limit(
    state: &State,
    worker: WorkerId,
    mut all: Vec<Assignment>,
    sent: &[AttemptId],
) -> Vec<Assignment> {
    if all.iter().map(max_size).sum::<usize>() <= MAX_BYTES {
        return all;
    }
    let sent = sent.into_set();
    let (mut used, mut stops, mut waiting) = (0, Vec::new(), Vec::new());
    for order in &mut all {
        let Some(attempt) = state.live_attempt(order.attempt) else { continue };
        let is_assigned =
            attempt.part_on(worker).is_some_and(|it| it.status == PartStatus::Assigned);
        let has_started = order.begun || !is_assigned;
        if has_started || order.stop.is_some() {
            // A worker needs these only to start an attempt.
            (order.master, order.node_list) = (None, Vec::new());
        }
        let entry = (attempt.placed_at, order.attempt, max_size(order));
        if has_started || sent.contains(&order.attempt) {
            used += max_size(order);
        } else if order.stop.is_some() {
            stops.push(entry);
        } else {
            waiting.push(entry);
        }
    }
    let mut held_back = BTreeSet::new();
    // The oldest go first on every worker, so that the parts of gangs do not wait for each other, and so that a new leader sends
    // what its predecessor sent.
    for (mut list, mut total, max) in [(stops, 0, MAX_STOP_BYTES), (waiting, used, MAX_BYTES)] {
        list.sort_unstable();
        for (_, attempt, size) in list {
            total += size;
            held_back.extend((total > max).then_some(attempt));
        }
    }
    all.retain(|order| !held_back.contains(&order.attempt));
    all
}

/// Returns an upper bound for the encoded size of an assignment, in bytes. Job specs have messages of their own.
fn max_size(order: &Assignment) -> usize {
    let gpus = order.slice.gpus.iter().map(|grant| 24 + grant.gpu.as_str().len());
    let nodes = order.node_list.iter().map(|it| 56 + it.name.as_str().len() + it.address.len());
    let master = order.master.iter().map(|master| 12 + master.address.len());
    let common = if order.is_coordinated { 40 } else { 0 };
    200 + common + gpus.chain(nodes).chain(master).sum::<usize>()
}

#[cfg(test)]
pub(crate) mod tests;
