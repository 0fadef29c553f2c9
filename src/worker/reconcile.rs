//! Computes a worker's next actions from its assignments and its local attempts. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{Assignment, AttemptId, Bytes, MilliCpus, StopReason};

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
    /// Report an attempt's result from this worker's disk, or report it as lost if there is none. A cluster restored from a
    /// backup may list an attempt as running after it has ended here, and it must never start again.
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

/// Returns the actions that bring the local attempts in line with the assignments.
pub fn reconcile(
    assignments: &[Assignment],
    local: &BTreeMap<AttemptId, Local>,
    capacity: Capacity,
) -> Vec<Action> {
    let assigned: BTreeSet<AttemptId> =
        assignments.iter().map(|assignment| assignment.attempt).collect();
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

/// The capacity that live attempts do not use.
struct FreeCapacity {
    cpus: MilliCpus,
    memory: Bytes,
    /// Whether an attempt queued on this worker did not fit. Queued attempts start in order, so no later one may start either.
    blocked: bool,
    /// Whether an attempt that is no longer assigned to this worker is still running. The controllers consider its resources
    /// free, but its GPUs are still in use.
    leftovers: bool,
}

impl FreeCapacity {
    fn new(
        local: &BTreeMap<AttemptId, Local>,
        assigned: &BTreeSet<AttemptId>,
        capacity: Capacity,
    ) -> FreeCapacity {
        let Capacity { cpus, memory } = capacity;
        let mut free = FreeCapacity { cpus, memory, blocked: false, leftovers: false };
        for (attempt, local) in local {
            if let Local::Live { cpus, memory, .. } = local {
                free.cpus = free.cpus - *cpus;
                free.memory = free.memory - *memory;
                free.leftovers |= !assigned.contains(attempt);
            }
        }
        free
    }

    /// Reserves CPUs and memory for an assigned attempt, and returns whether it can start now.
    ///
    /// An attempt that was sent ahead of time (prefetched) waits until it fits. Any other attempt normally starts at once,
    /// because the controllers have checked the capacity. It waits only if attempts that are no longer assigned here are still
    /// running, and may hold resources that it needs.
    fn reserve(&mut self, assignment: &Assignment) -> bool {
        let slice = &assignment.slice;
        let fits = slice.cpus <= self.cpus && slice.memory <= self.memory;
        let starts = match (assignment.prefetched, self.leftovers) {
            (true, _) => fits && !self.blocked,
            (false, true) => fits && slice.gpus.is_empty(),
            (false, false) => true,
        };
        self.blocked |= assignment.prefetched && !starts;
        if starts || !assignment.prefetched {
            self.cpus = self.cpus - slice.cpus;
            self.memory = self.memory - slice.memory;
        }
        starts
    }
}
