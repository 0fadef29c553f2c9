//! Prefetching for arrays of short tasks.
//!
//! Between two tasks on a worker there is a round trip: the result is reported and committed, and the next task is placed and
//! sent. For tasks of a few milliseconds, this takes most of the time. So if an array's tasks have proven short and no job ahead
//! in the queue waits for the worker, extra tasks are queued on the worker and start as others finish.

use super::{
    capacity::Resources,
    class::ClassId,
    context::{Candidate, Context},
    fleet::Slot,
    subqueue::max_running,
};
use crate::{
    model::{Attempt, AttemptId, Job, JobId, Millis, TaskId, WorkerId},
    state::{MAX_PREFETCHED, State},
};

/// Amount of work, in estimated run time, to queue on a worker behind each running task. It covers several round trips to the
/// leader, and bounds the delay that a wrong estimate causes. Tasks count as short if at least two fit.
const PREFETCH_TIME: Millis = Millis(400);
const MAX_PER_SLOT: u64 = 64;
/// Number of an array job's tasks that must have finished before their mean run time is trusted.
const MIN_FINISHED: u64 = 8;
/// Limits how long tasks that are sent to a worker in advance wait behind an unexpectedly slow task.
///
/// Once a task has run this long, no more are queued behind it. Once a task has waited on a worker this long, the scheduler takes
/// it back if another worker has free capacity.
const STALL_TIMEOUT: Millis = Millis(2_000);

/// Queues more of an array job's tasks on workers that are already running its tasks, so that each starts as soon as an earlier one
/// ends. Call it once the job has taken all the free capacity that it can use.
///
/// `blocked` lists the requirements of the jobs that wait ahead of this one; workers that could run those jobs are skipped. Among
/// waiting jobs with identical requirements, only the first gets tasks queued this way.
pub(super) fn prefetch(
    cx: &mut Context,
    candidate: &Candidate,
    blocked: &[ClassId],
    waiting: impl Iterator<Item = TaskId>,
) {
    let Candidate { id, job, subqueue, .. } = *candidate;
    let class = cx.classes.class(subqueue.class).clone();
    let request = &class.request;
    let takes_worker = request.exclusive || request.all_memory || class.is_cleanup();
    if request.gpus.count > 0 || takes_worker || class.nodes() > 1 || job.spec.array.is_none() {
        return;
    }
    let Some(depth) = depth(cx, id, job) else { return };
    let left = max_running(job).map_or(usize::MAX, |max| max.saturating_sub(cx.running(id)));
    let mut waiting = waiting.take(left);
    let is_needed =
        |slot| blocked.iter().any(|it| cx.classes.hosts(*it).could_run_on(cx.fleet, slot));
    let slots = cx.classes.hosts(subqueue.class).feasible(cx.fleet);
    let slots: Vec<Slot> = slots.filter(|slot| !is_needed(*slot)).collect();
    for slot in slots {
        let worker = cx.fleet.capacity(slot).id;
        let queued = prefetched_count(cx.state, id, worker);
        if queued < cx.state.prefetched_on(worker) {
            continue; // Another job has prefetched tasks on this worker.
        }
        let wanted = fresh_slots(cx, id, worker, queued / depth as usize) * depth as usize;
        let more = wanted.min(MAX_PREFETCHED).saturating_sub(queued);
        // The state would start the task in memory that serves as VRAM.
        let row = cx.state.workers.get(&worker).filter(|it| !it.has_unified_memory());
        let Some(row) = row else { continue };
        for _ in 0..more {
            let Some(task) = waiting.next().filter(|_| !cx.is_budget_spent()) else { return };
            // The resources that the task will hold once it starts.
            let slices = vec![Resources::without_gpus(request).slice(worker, row)];
            cx.push(candidate, task, slices, true, None);
        }
    }
}

/// Returns how many tasks to queue on a worker behind each running task, or `None` unless the job's finished tasks show that its
/// tasks are short.
fn depth(cx: &Context, id: JobId, job: &Job) -> Option<u64> {
    let ended = job.completed.len() + job.failed.len();
    if ended < MIN_FINISHED {
        return None;
    }
    let workers = cx.fleet.schedulable().map(|(_, capacity)| capacity.id);
    let waiting: usize = workers.map(|worker| prefetched_count(cx.state, id, worker)).sum();
    let slots = cx.running(id).saturating_sub(waiting).max(1) as u64;
    let elapsed = cx.view.now.since(job.started_at?).0.max(1);
    let mean = (elapsed * slots / ended).max(1);
    let fitting = PREFETCH_TIME.0 / mean;
    // Near the end of an array, leave the remaining tasks for whichever worker is free first.
    let depth = fitting.min(MAX_PER_SLOT).min(job.queued.len() / slots);
    (fitting > 1 && depth > 0).then_some(depth)
}

/// Counts the job's tasks on a worker that were just placed or started recently, and so are expected to finish soon. The caller
/// queues a fixed number of further tasks on the worker behind each of them.
///
/// As a shortcut, returns 0 if the job has at most `enough` tasks running or starting there. The caller passes the number of
/// running tasks that the already queued tasks suffice for.
fn fresh_slots(cx: &Context, id: JobId, worker: WorkerId, enough: usize) -> usize {
    let planned = cx.plan.placements.iter().filter(|it| it.task.job == id && !it.prefetch);
    let planned = planned.filter(|it| it.slices[0].worker == worker).count();
    let all = || cx.state.attempts_on(worker).filter(|it| it.task.job == id);
    if all().count() - prefetched_count(cx.state, id, worker) + planned <= enough {
        return 0;
    }
    let now = cx.view.now;
    let fresh = |attempt: &Attempt| {
        attempt.stop.is_none()
            && !attempt.prefetched
            && attempt.started_at.is_none_or(|at| now.since(at) < STALL_TIMEOUT)
    };
    all().filter(|it| cx.state.live_attempt(*it).is_some_and(fresh)).count() + planned
}

/// Takes back attempts that were queued on a worker in advance, if they have waited too long while another worker has capacity,
/// or if their worker accepts no new tasks.
pub(super) fn recall_stalled(cx: &mut Context) {
    for id in cx.state.with_prefetched().filter(|id| cx.view.in_touch.contains(id)) {
        let row = cx.state.workers.get(&id);
        let unschedulable = row.is_some_and(|row| !cx.view.accepts_tasks(id, row))
            || cx.view.low_disk.contains_key(&id);
        // Prefetched attempts are in placement order, so none after the first recent one is stalled.
        let waiting = cx.state.prefetched(id).map_while(|attempt| {
            let row = cx.state.live_attempt(attempt)?;
            let waited = cx.view.now.since(row.placed_at) >= STALL_TIMEOUT;
            (unschedulable || waited).then_some((attempt, row))
        });
        for (attempt, _) in waiting.filter(|(_, row)| row.stop.is_none()) {
            if unschedulable || fits_elsewhere(cx, attempt, id) {
                cx.plan.recalls.push(attempt);
            }
        }
    }
}

fn fits_elsewhere(cx: &mut Context, attempt: AttemptId, current: WorkerId) -> bool {
    let Some(job) = cx.state.jobs.get(&attempt.task.job) else { return false };
    let class_id = cx.classes.intern(cx.state, attempt.task.job, job, cx.view);
    let (hosts, fleet) = cx.refresh_hosts(class_id);
    hosts.offer(fleet, |slot, _| fleet.capacity(slot).id != current)
}

fn prefetched_count(state: &State, job: JobId, worker: WorkerId) -> usize {
    state.prefetched(worker).filter(|it| it.task.job == job).count()
}
