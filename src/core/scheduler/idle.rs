//! Rules for putting [idle tasks](super::View::idle) to sleep, so that a waiting job can start.

use std::collections::BTreeSet;

use super::{
    context::{Candidate, Context},
    order::{Utility, priority},
    quota::gpu_quotas,
};
use crate::model::{AttemptId, Job};

/// Whether a task is idle, or is being stopped to sleep.
pub(super) fn any(cx: &Context) -> bool {
    !cx.view.idle.is_empty() || cx.stopping.iter().any(|id| is_falling_asleep(cx, *id))
}

/// Returns the cost of putting an attempt to sleep for the waiting `job`, or `None` if that is not allowed. It is far below the cost
/// of any preemption, and lowest for the least recently used.
pub(super) fn cost(cx: &Context, job: &Job, id: AttemptId) -> Option<Utility> {
    let last_use = cx.view.idle.get(&id).filter(|_| !cx.stopping.contains(&id))?;
    let service = cx.state.jobs.get(&id.task.job)?;
    // The shortest-job-first orders ignore priorities.
    let is_allowed = cx.uses_utility() || priority(cx.state, service) <= priority(cx.state, job);
    is_allowed.then(|| 1e-30 / (1 + cx.view.now.since(*last_use).0) as Utility)
}

/// Puts idle tasks to sleep if that brings a waiting job within the GPU quotas of its queue and user.
pub(super) fn free_quota(cx: &mut Context, candidate: &Candidate) {
    let Some(ledger) = cx.ledger.as_ref().filter(|_| any(cx)) else { return };
    let (state, job) = (cx.state, candidate.job);
    let (queue, user) = (&job.spec.queue, &job.user);
    let needed = cx.classes.class(candidate.subqueue.class).total_gpus();
    let held = [ledger.queue_usage(queue).gpus, ledger.user_usage(user).gpus];
    let quotas = gpu_quotas(state, queue, user);
    let mut excess =
        [0, 1].map(|i| quotas[i].map_or(0, |max| (held[i] + needed).saturating_sub(max)));

    let stopping = cx.stopping.iter().filter(|id| is_falling_asleep(cx, **id));
    let idle = cx.view.idle.keys().filter_map(|id| Some((cost(cx, job, *id)?, *id)));
    let mut attempts = Vec::from_iter(stopping.map(|id| (0.0, *id)).chain(idle));
    attempts.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut chosen = BTreeSet::new();
    for (_, id) in attempts {
        let Some((other, attempt)) = state.jobs.get(&id.task.job).zip(state.live_attempt(id))
        else {
            continue;
        };
        let parts = attempt.parts.iter().filter(|part| part.is_allocated());
        let gpus: u64 = parts.map(|part| part.slice.gpus.len() as u64).sum();
        let counts = [other.spec.queue == *queue, other.user == *user];
        let left = [0, 1].map(|i| excess[i].saturating_sub(if counts[i] { gpus } else { 0 }));
        if left != excess {
            excess = left;
            chosen.insert(id);
        }
    }
    if excess == [0, 0] && !chosen.is_empty() {
        cx.plan.sleeps.extend(chosen.difference(&cx.stopping));
        cx.stopping.extend(chosen);
        cx.preemptors.insert(candidate.id);
    }
}

fn is_falling_asleep(cx: &Context, id: AttemptId) -> bool {
    cx.view.idle.contains_key(&id) || cx.state.live_attempt(id).is_some_and(|it| it.sleeps)
}
