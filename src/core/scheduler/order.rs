//! The order in which waiting jobs are scheduled.

use std::cmp::Reverse;

use crate::{
    model::{Job, JobId, JobSpec, Millis, Policy, QueueOrder, TaskId, Timestamp},
    scheduler::runtime_estimator::{RuntimeEstimator, size},
    state::State,
};

/// The value by which the scheduling policy sorts waiting jobs; lower goes first. It stays constant while a job waits. It is
/// compared among the jobs of one queue or, with fair sharing, among one user's jobs in that queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(i64);

/// A job's place in line among the waiting jobs of its queue and user: its sort value under the scheduling policy, then its id to
/// break ties. The smallest is scheduled first.
pub(super) type Position = (Rank, JobId);

/// The key that orders waiting jobs across all queues. The smallest key is scheduled first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SortKey {
    /// Whether the job does not fit within the unused part of its queue's guaranteed GPUs. Jobs that do fit (`false`) sort first.
    pub over_guarantee: bool,
    pub queue_priority: Reverse<u32>,
    /// The dominant shares (largest fraction held of any cluster resource) of the job's queue and of its user in that queue. The
    /// `drf` order uses current allocations, and `fair-share` uses recent usage. Both values are zero under other orders.
    pub shares: (u64, u64),
    pub position: Position,
}

/// A job's urgency under shortest-job-first scheduling, used to decide whether one job should preempt another. It is the reciprocal
/// of the expected remaining run time in milliseconds, so a job that will finish sooner is more urgent.
pub(super) type Utility = f64;

/// The rate at which waiting moves a job forward under shortest-job-first scheduling, so that long jobs do not starve. For every
/// sixteen hours of waiting, a job is sorted as if it needed one GPU-hour less. The unit is thousandths of a GPU-hour per hour of
/// waiting.
///
/// All jobs advance at the same rate, so jobs that are already waiting keep their order.
const AGE_CREDIT_RATE: u64 = 1000 / 16;

/// What one priority point is worth without ageing: 278 years in milliseconds. The highest priority still fits into a [`Rank`].
const PRIORITY_STEP: i64 = 1 << 43;

pub(super) fn rank(
    state: &State,
    estimator: Option<&RuntimeEstimator>,
    id: JobId,
    job: &Job,
) -> Rank {
    let policy = state.policy();
    let priority = i64::from(job.spec.priority);
    // A service joins the end of the line when it wakes. Otherwise two older models could hand a GPU to each other forever.
    let since = job.sleep.as_ref().map_or(job.submitted_at, |sleep| sleep.woken_at).0 as i64;
    match (policy.order, policy.ageing) {
        (QueueOrder::Fifo, _) => Rank(since),
        // One priority point equals `point` of waiting time, so the order of waiting jobs never changes.
        (QueueOrder::Priority, Some(point)) => {
            let head_start = priority.saturating_mul(point.0.try_into().unwrap_or(i64::MAX));
            Rank(since.saturating_sub(head_start))
        }
        (QueueOrder::Priority | QueueOrder::Drf | QueueOrder::FairShare, _) => {
            Rank(since.saturating_sub(priority.saturating_mul(PRIORITY_STEP)))
        }
        (QueueOrder::Srsf | QueueOrder::Las, _) => {
            // The tasks of a waiting array share one rank, so their attained service is ignored.
            let task = state.tasks.get(&TaskId { job: id, index: 0 });
            let attained = task.filter(|_| job.spec.array.is_none()).map(|task| task.served);
            rank_by_service(policy, estimator, job, attained.unwrap_or_default())
        }
    }
}

/// Ranks a job by its expected remaining service (GPUs × time), minus a credit for its age. Scheduling the smallest first is the
/// standard way to reduce mean completion time (Tiresias, NSDI 2019; Muri, SIGCOMM 2022).
pub(super) fn rank_by_service(
    policy: Policy,
    estimator: Option<&RuntimeEstimator>,
    job: &Job,
    attained: Millis,
) -> Rank {
    let remaining = estimator.map_or(Millis(0), |estimator| match policy.order {
        QueueOrder::Las => estimator.by_attained(job, attained),
        _ => estimator.by_estimate(job, attained),
    });
    let service = remaining.0.saturating_mul(size(&job.spec));
    Rank(service.saturating_add(age_credit(job.submitted_at)).try_into().unwrap_or(i64::MAX))
}

impl Rank {
    /// Returns a job's urgency, which decides preemption under shortest-job-first scheduling. It is the reciprocal of the job's
    /// expected remaining run time. Older jobs are treated as having less time left, so that long jobs do not starve.
    pub fn utility(self, spec: &JobSpec, now: Timestamp) -> Utility {
        let second = size(spec) as i64 * 1000;
        let service = (self.0 - age_credit(now) as i64).max(second);
        size(spec) as f64 / service as f64
    }
}

fn age_credit(time: Timestamp) -> u64 {
    time.0 * AGE_CREDIT_RATE
}

/// Returns the priority of the job's queue, and that of the job.
pub(super) fn priority(state: &State, job: &Job) -> (u32, u32) {
    (state.queues.get(&job.spec.queue).map_or(0, |queue| queue.priority), job.spec.priority)
}
