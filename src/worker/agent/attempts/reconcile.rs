//! Compares the attempts that the leader has assigned to this worker with those that exist here, and returns what to start, stop or
//! report. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use drigs_core::model::{Assignment, AttemptId, Bytes, Collect as _, MilliCpus, StopReason};

/// The state of an attempt on this worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Local {
    /// The attempt is starting or running.
    Live { cpus: MilliCpus, memory: Bytes, stopping: bool },
    /// The attempt has finished. The worker keeps reporting its result until the leader stops listing the attempt as assigned.
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Start(AttemptId),
    Stop(AttemptId, StopCause),
    /// Report an attempt as finished without starting it, because its stop was already requested.
    Decline(AttemptId, StopReason),
    /// Report the end of an attempt that the controllers believe is running here but is not, as can happen after a restore from
    /// backup. Send its saved result, or report it as lost if there is none. Do not start the attempt again.
    Account(AttemptId),
    /// Move an attempt's directory to `finished/`. The controllers have recorded its result, so only its output is still needed.
    Forget(AttemptId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopCause {
    Ordered(StopReason),
    /// The attempt is no longer assigned to this worker, and its task may already be running elsewhere.
    NotOurs,
}

/// The CPUs and memory that this worker offers to jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    pub cpus: MilliCpus,
    pub memory: Bytes,
}

/// Returns the actions that make the attempts on this worker match those that the leader has assigned to it.
pub fn reconcile(
    assignments: &[Assignment],
    local: &BTreeMap<AttemptId, Local>,
    capacity: Capacity,
) -> Vec<Action> {
    let assigned = assignments.iter().map(|assignment| assignment.attempt).into_set();
    let mut actions: Vec<Action> = local
        .iter()
        .filter(|(attempt, _)| !assigned.contains(attempt))
        .filter_map(|(attempt, local)| match local {
            Local::Live { stopping: true, .. } => None,
            Local::Live { .. } => Some(Action::Stop(*attempt, StopCause::NotOurs)),
            Local::Ended => Some(Action::Forget(*attempt)),
        })
        .collect();
    let mut free = FreeCapacity::new(local, &assigned, capacity);
    let is_live = |it: &&Assignment| matches!(local.get(&it.attempt), Some(Local::Live { .. }));
    free.started_ahead = assignments.iter().filter(is_live).any(|it| it.prefetched);
    for assignment in assignments {
        actions.extend(action_for(assignment, local.get(&assignment.attempt), &mut free));
    }
    actions
}

fn action_for(
    assignment: &Assignment,
    local: Option<&Local>,
    free: &mut FreeCapacity,
) -> Option<Action> {
    match (local, assignment.stop) {
        (None, _) if assignment.begun => Some(Action::Account(assignment.attempt)),
        (None, Some(reason)) => Some(Action::Decline(assignment.attempt, reason)),
        (None, None) if free.reserve(assignment) => Some(Action::Start(assignment.attempt)),
        (Some(Local::Live { stopping: false, .. }), Some(reason)) => {
            Some(Action::Stop(assignment.attempt, StopCause::Ordered(reason)))
        }
        (None, None) | (Some(Local::Live { .. } | Local::Ended), _) => None,
    }
}

/// The worker's CPUs and memory that are still free for new attempts.
struct FreeCapacity {
    cpus: MilliCpus,
    memory: Bytes,
    /// Whether an attempt in this worker's local queue is waiting for CPUs or memory. The queue is first in, first out, so the
    /// attempts behind it must wait too.
    blocked: bool,
    /// Whether an attempt that is no longer assigned to this worker is still running. The controllers consider its resources
    /// free, but its GPUs are still in use.
    leftovers: bool,
    /// Whether this worker has started an attempt from its local queue, and the controllers have not learned of it yet. Until they
    /// do, they overestimate the worker's free CPUs and memory.
    started_ahead: bool,
}

impl FreeCapacity {
    fn new(
        local: &BTreeMap<AttemptId, Local>,
        assigned: &BTreeSet<AttemptId>,
        capacity: Capacity,
    ) -> FreeCapacity {
        let Capacity { cpus, memory } = capacity;
        let mut free =
            FreeCapacity { cpus, memory, blocked: false, leftovers: false, started_ahead: false };
        for (attempt, local) in local {
            if let Local::Live { cpus, memory, .. } = local {
                free.cpus = free.cpus - *cpus;
                free.memory = free.memory - *memory;
                free.leftovers |= !assigned.contains(attempt);
            }
        }
        free
    }

    /// Returns whether an assigned attempt can start now, and reserves CPUs and memory for it.
    ///
    /// Attempts that were queued here in advance (prefetched) start in order, as soon as they fit. Other attempts start at once,
    /// because the controllers have checked that they fit. There are two exceptions, in which the controllers' view is outdated:
    ///
    /// - An attempt that is no longer assigned here still runs. A new attempt then waits if it does not fit or needs GPUs.
    /// - A prefetched attempt has started and the controllers do not know yet. A new attempt then waits if it does not fit.
    fn reserve(&mut self, assignment: &Assignment) -> bool {
        let slice = &assignment.slice;
        let fits = slice.cpus <= self.cpus && slice.memory <= self.memory;
        let starts = match (assignment.prefetched, self.leftovers) {
            (true, _) => fits && !self.blocked,
            (false, true) => fits && slice.gpus.is_empty(),
            (false, false) => fits || !self.started_ahead,
        };
        self.blocked |= assignment.prefetched && !starts;
        if starts || !assignment.prefetched {
            self.cpus = self.cpus - slice.cpus;
            self.memory = self.memory - slice.memory;
        }
        starts
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use drigs_client::rpc::samples;

    /// The leader recalls a prefetched attempt and allocates its CPU to another, while the worker has just started the first.
    #[test]
    fn an_attempt_waits_for_a_recalled_one_that_has_started() {
        let [mut recalled, next] = [0, 1].map(|index| samples::order(index, Arc::default()));
        (recalled.prefetched, recalled.stop) = (true, Some(StopReason::Preempted));
        let (cpus, memory) = (next.slice.cpus, next.slice.memory);
        let actions = |local| {
            let local = [(recalled.attempt, local)].into();
            reconcile(&[next.clone(), recalled.clone()], &local, Capacity { cpus, memory })
        };
        assert_eq!(actions(Local::Live { cpus, memory, stopping: true }), []);
        assert_eq!(actions(Local::Ended), [Action::Start(next.attempt)]);
    }
}
