//! Looks up the reason code of each waiting job.

use std::cmp::Ordering;

use crate::{
    model::{JobId, QueueOrder, TaskState, Timestamp, WaitReason},
    scheduler::{
        Reserved, View,
        subqueue::{Owner, Subqueues, WaitState},
        traversal::Waits,
    },
    state::State,
};

/// The reason why each waiting job is not running. The [`Planner`](super::Planner) finds the reasons by running one scheduling
/// round without starting any job.
#[derive(Debug)]
pub struct Reasons<'a> {
    pub(super) state: &'a State,
    pub(super) view: &'a View,
    pub(super) subqueues: &'a Subqueues,
    pub(super) waits: Waits,
    /// The capacity that the scheduler holds for a waiting job, so that backfilled jobs cannot delay it.
    pub(super) reserved: Option<Reserved>,
}

impl Reasons<'_> {
    pub fn now(&self) -> Timestamp {
        self.view.now
    }

    /// Returns why tasks of job `id` are not running, or `None` if all its unfinished tasks are running.
    pub fn of(&self, id: JobId) -> Option<WaitReason> {
        let job = self.state.jobs.get(&id).filter(|job| !job.is_finished())?;
        match self.subqueues.wait_state(id) {
            Some(WaitState::Blocked(reason, _)) => Some(reason),
            Some(WaitState::Queued(subqueue, rank)) => {
                let reason = self.waits.reason(self.subqueues, subqueue, (rank, id));
                // A queued job without a reason had all its tasks placed in the dry run.
                Some(reason.unwrap_or(WaitReason::Starting))
            }
            None if job.hold.is_some() && job.is_fully_asleep() => Some(WaitReason::Held),
            None => active_reason(self.state.counts(id, job, self.view.now).summary()),
        }
    }

    /// Returns the number of waiting jobs ahead of this one. Returns `None` if the job cannot be scheduled yet, or under fair
    /// sharing, where the order changes with every placement.
    pub(super) fn ahead(&self, id: JobId) -> Option<u64> {
        let Some(WaitState::Queued(own, rank)) = self.subqueues.wait_state(id) else { return None };
        if matches!(self.state.policy().order, QueueOrder::Drf | QueueOrder::FairShare) {
            return None;
        }
        let priority = |owner: Owner| {
            let (queue, _) = self.subqueues.owner(owner);
            self.state.queues.get(queue).map_or(0, |row| row.priority)
        };
        let own_priority = priority(own.owner);
        let counts = self.subqueues.groups().map(|((owner, _), jobs)| {
            match priority(owner).cmp(&own_priority) {
                Ordering::Greater => jobs.len(),
                Ordering::Equal => jobs.before((rank, id)).count(),
                Ordering::Less => 0,
            }
        });
        Some(counts.sum::<usize>() as u64)
    }
}

/// Returns why a task that is already assigned to a worker is not running: it is starting or recovering. Returns `None` for any
/// other state.
pub(super) fn active_reason(status: TaskState) -> Option<WaitReason> {
    match status {
        TaskState::Recovering => Some(WaitReason::Recovering),
        TaskState::Scheduled => Some(WaitReason::Starting),
        TaskState::Pending
        | TaskState::Queued
        | TaskState::Running
        | TaskState::Completed
        | TaskState::Failed
        | TaskState::Cancelled => None,
    }
}

impl WaitReason {
    /// Whether the wait can end just because time passes and other jobs run, so that a start estimate applies.
    pub(super) fn ends_with_time(self) -> bool {
        match self {
            WaitReason::Resources
            | WaitReason::Priority
            | WaitReason::Reserved
            | WaitReason::Dependency
            | WaitReason::BeginTime
            | WaitReason::Quota
            | WaitReason::MaxRunning
            | WaitReason::Backoff => true,
            WaitReason::Held
            | WaitReason::Infeasible
            | WaitReason::NoWorkers
            | WaitReason::Recovering
            | WaitReason::Starting => false,
        }
    }

    /// Whether the job waits only for free capacity.
    pub(super) fn needs_capacity(self) -> bool {
        match self {
            WaitReason::Resources | WaitReason::Priority | WaitReason::Reserved => true,
            WaitReason::Held
            | WaitReason::Dependency
            | WaitReason::BeginTime
            | WaitReason::Quota
            | WaitReason::MaxRunning
            | WaitReason::Backoff
            | WaitReason::Infeasible
            | WaitReason::NoWorkers
            | WaitReason::Recovering
            | WaitReason::Starting => false,
        }
    }
}
