//! Stops the attempts whose [deadline](crate::model::Deadline) would break a promise to others.
//!
//! An attempt is placed on the assumption that its command starts at once. Until the command has started, it must therefore stay
//! within what allowed its placement. Otherwise it *gives way*: it is preempted, even if its job is not preemptible, and its task
//! waits again without using a retry.

use super::{backfill::Reservation, context::Context, preemption::is_preemptible};
use crate::model::{AttemptId, AttemptStage, Collect as _, Timestamp, WorkerId};

/// Stops the attempts that would still hold a worker when it is reserved for other users, if they give way or are preemptible.
pub(super) fn to_reserved_workers(cx: &mut Context) {
    let (state, now) = (cx.state, cx.view.now);
    if state.rules().bookings.is_empty() {
        return;
    }
    let reserved = state.rules().bookings.values().flat_map(|it| &it.workers).copied().into_set();
    for worker in reserved.into_iter().filter(|it| cx.view.in_touch.contains(it)) {
        for id in state.attempts_on(worker) {
            match stop_time(cx, id, worker) {
                Some(at) if at <= now => cx.preempt(id),
                later => cx.wake_at(later),
            }
        }
    }
}

/// Returns when to stop an attempt because `worker` is reserved for other users.
fn stop_time(cx: &Context, id: AttemptId, worker: WorkerId) -> Option<Timestamp> {
    let (state, now) = (cx.state, cx.view.now);
    let (job, attempt) = (state.jobs.get(&id.task.job)?, state.live_attempt(id)?);
    let (_, from) = state.rules().reserved_from(worker, &job.user, now)?;
    let has_left = attempt.prefetched
        || attempt.stage() == Some(AttemptStage::Upload)
        || attempt.deadline(&job.spec).until(now).is_some_and(|end| end <= from);
    if has_left {
        return None;
    }
    if job.spec.has_lead_time() && attempt.is_before_command() {
        return Some(now);
    }
    let in_time = Timestamp(from.0.saturating_sub(job.spec.max_stop_time().0));
    is_preemptible(state, job, id.task).then_some(in_time)
}

/// Stops the attempts that have borrowed the resources of `reservation`, and would now delay its job.
pub(super) fn to_lender(cx: &mut Context, reservation: &mut Reservation) {
    if reservation.at.is_none() {
        return;
    }
    for slot in reservation.slots() {
        let all = cx.fleet.allocations(cx.state, slot).iter();
        for held in Vec::from_iter(all.filter(|it| cx.may_give_way(reservation.job, it)).cloned()) {
            let end = held.deadline.until(cx.view.now);
            match reservation.permits(slot, &held.resources, end) {
                true => reservation.allocate(slot, &held.resources, end),
                false => cx.preempt(held.attempt),
            }
        }
    }
}
