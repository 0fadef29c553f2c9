//! The rules by which later jobs may use the GPUs that [backfill](super::backfill) has reserved for a waiting job, the lender.
//!
//! A loan is a preemptible attempt on such GPUs. It is preempted once the lender can start. While that start is unknown, a job with
//! a short time limit may run on them too. It is not preempted once its command has begun; see [`super::give_way`].

use super::quota::gpu_quotas;
use crate::{
    model::{Job, JobSpec, Millis, QueueName, Timestamp, UserName},
    state::State,
};

/// Maximum time limit of a short job, and maximum time that a loan may need to stop. This bounds the lender's delay.
pub(super) const MAX_DELAY: Millis = Millis::from_secs(600);

/// The ways in which a job could use a lender's GPUs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Terms {
    pub if_preemptible: bool,
    pub if_short: bool,
}

impl Terms {
    /// Returns the terms for `job`, if `lender` will start by `start`.
    pub fn new(
        state: &State,
        (lender, start): (&Job, Option<Timestamp>),
        job: &Job,
        now: Timestamp,
    ) -> Terms {
        let shares_quota = shares_quota(state, lender, &job.spec.queue, &job.user);
        if shares_quota || !stops_in_time(&job.spec) {
            return Terms::default();
        }
        let is_distant = start.is_none_or(|start| start > now + MAX_DELAY);
        Terms {
            if_preemptible: is_distant && state.policy().preemptions > 0,
            if_short: start.is_none(),
        }
    }

    /// Returns what `drigs explain` advises a job that waits for the reserved GPUs.
    pub fn advice(self, spec: &JobSpec) -> Option<String> {
        let limit = self.if_short && !is_short(spec.time_limit);
        let limit = limit.then(|| format!("a time limit (-t) of at most {MAX_DELAY}"));
        let flag = (self.if_preemptible && !spec.preemptible).then(|| "--preemptible".to_owned());
        let options: Vec<String> = flag.into_iter().chain(limit).collect();
        (!options.is_empty())
            .then(|| format!("with {}, this job could use them now", options.join(" or ")))
    }
}

/// The settings, besides the time limit, that decide whether a job can use reserved resources. Part of its
/// [class](super::class::JobClass).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Borrowing {
    stops_in_time: bool,
    can_be_loan: bool,
    /// Part of the job's deadline.
    grace: Millis,
}

impl Borrowing {
    pub fn new(spec: &JobSpec) -> Borrowing {
        let stops_in_time = stops_in_time(spec);
        let grace = spec.stop.grace;
        Borrowing { stops_in_time, can_be_loan: stops_in_time && spec.preemptible, grace }
    }
}

/// Whether a job of this queue and user could use up the lender's quota, which would end its reservation.
pub(super) fn shares_quota(
    state: &State,
    lender: &Job,
    queue: &QueueName,
    user: &UserName,
) -> bool {
    let [queue_quota, user_quota] = gpu_quotas(state, &lender.spec.queue, &lender.user);
    (queue_quota.is_some() && *queue == lender.spec.queue)
        || (user_quota.is_some() && *user == lender.user)
}

pub(super) fn is_short(limit: Option<Millis>) -> bool {
    limit.is_some_and(|limit| limit <= MAX_DELAY)
}

/// Whether the job uses GPUs, and frees them within [`MAX_DELAY`] of being stopped.
fn stops_in_time(spec: &JobSpec) -> bool {
    spec.request.gpus.count > 0 && spec.max_stop_time() <= MAX_DELAY
}
