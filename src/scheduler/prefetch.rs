//! Prefetching for arrays of short tasks.
//!
//! Between two tasks on a worker there is a round trip: the result is reported and committed, and the next task is placed and
//! sent. For tasks of a few milliseconds, this takes most of the time. So if an array's tasks have proven short and no job ahead
//! in the queue waits for the worker, extra tasks are queued on the worker and start as others finish.

use crate::{
    model::{Attempt, AttemptId, Job, JobId, Millis, Placement, TaskId, WorkerId},
    scheduler::{class::ClassMark, fleet::Slot, line::max_running, room::Piece, round::Round},
    state::{MOST_PREFETCHED, State},
};

/// Run time to prefetch per running task. It covers several round trips, and bounds the delay that a wrong estimate causes.
const AHEAD: Millis = Millis(200);
const MOST_PER_SLOT: u64 = 64;
/// Number of tasks that must have finished before their mean run time is trusted.
const FEWEST_ENDED: u64 = 8;
/// Nothing is prefetched behind a task that has run this long. A prefetched task that has waited this long is recalled if another
/// worker has free capacity.
const STALLED: Millis = Millis(2_000);

impl Round<'_> {
    /// Queues tasks from `waiting` on workers behind running tasks of the same job. Called only for the first job of a class that
    /// does not fit, because free capacity is used first.
    pub(super) fn prefetch(
        &mut self,
        mark: ClassMark,
        id: JobId,
        job: &Job,
        mut waiting: impl Iterator<Item = TaskId>,
    ) {
        let class = self.classes.class(mark).clone();
        let request = &class.request;
        if request.gpus.count > 0 || class.nodes() > 1 || job.spec.array.is_none() {
            return;
        }
        let Some(depth) = self.depth(id, job) else { return };
        let mut left =
            max_running(job).map_or(usize::MAX, |most| most.saturating_sub(self.running(id)));
        let able: Vec<Slot> = self.classes.hosts(mark).able(self.fleet).collect();
        for slot in able {
            if self.is_wanted_by_others(slot, mark) {
                continue;
            }
            let worker = self.fleet.room(slot).id;
            let here = waiting_of(self.state, id, worker);
            if here < self.state.prefetched_on(worker) {
                continue; // Another job has prefetched tasks on this worker.
            }
            let wanted = self.fresh_slots(id, worker, here / depth as usize) * depth as usize;
            let more = wanted.min(MOST_PREFETCHED).saturating_sub(here);
            let Some(row) = self.state.workers.get(&worker) else { continue };
            for _ in 0..more.min(left) {
                if self.is_spent() {
                    return;
                }
                let Some(task) = waiting.next() else { return };
                // The resources that the task will hold once it starts.
                let slices = vec![Piece::without_gpus(request).slice(worker, row)];
                self.push(Placement { task, slices, prefetch: true });
                left -= 1;
            }
        }
    }

    /// Returns how many tasks to prefetch per running task, or `None` if the job's tasks have not proven short.
    fn depth(&self, id: JobId, job: &Job) -> Option<u64> {
        let ended = job.completed.len() + job.failed.len();
        if ended < FEWEST_ENDED {
            return None;
        }
        let waiting: usize = self
            .fleet
            .open()
            .filter(|(_, room)| self.state.prefetched_on(room.id) > 0)
            .map(|(_, room)| waiting_of(self.state, id, room.id))
            .sum();
        let slots = (self.running(id) - waiting.min(self.running(id))).max(1) as u64;
        let elapsed = self.view.now.since(job.started_at?).0.max(1);
        let mean = (elapsed * slots / ended).max(1);
        // Near the end of an array, leave the remaining tasks for whichever worker is free first.
        let depth = (AHEAD.0 / mean).min(MOST_PER_SLOT).min(job.queued.len() / slots);
        (depth > 0).then_some(depth)
    }

    fn is_wanted_by_others(&self, slot: Slot, mark: ClassMark) -> bool {
        let others = self.blocked.iter().filter(|other| **other != mark);
        others.map(|other| self.classes.hosts(*other)).any(|it| it.could_run_on(self.fleet, slot))
    }

    /// Counts the job's tasks on `worker` that are running or placed in this round, and are not stalled. Returns 0 early if the
    /// count cannot exceed `enough`.
    fn fresh_slots(&self, id: JobId, worker: WorkerId, enough: usize) -> usize {
        let planned = self.plan.placements.iter().filter(|it| it.task.job == id && !it.prefetch);
        let planned = planned.filter(|it| it.slices[0].worker == worker).count();
        let all = || self.state.attempts_on(worker).filter(|it| it.task.job == id);
        if all().count() - waiting_of(self.state, id, worker) + planned <= enough {
            return 0;
        }
        let now = self.view.now;
        let fresh = |attempt: &Attempt| {
            attempt.stop.is_none()
                && !attempt.prefetched
                && attempt.started_at.is_none_or(|at| now.since(at) < STALLED)
        };
        all().filter(|it| self.state.live_attempt(*it).is_some_and(fresh)).count() + planned
    }

    /// Recalls prefetched attempts that are stalled while another worker has capacity, or whose worker accepts no new tasks.
    pub(super) fn stalled(&mut self) {
        for id in self.state.with_prefetched().filter(|id| self.view.in_touch.contains(id)) {
            let row = self.state.workers.get(&id);
            let closed = row.is_some_and(|row| !self.view.takes_work(id, row));
            // Prefetched attempts are in placement order, so none after the first recent one is stalled.
            let waiting = self.state.prefetched(id).map_while(|attempt| {
                let row = self.state.live_attempt(attempt)?;
                let waited = self.view.now.since(row.placed_at) >= STALLED;
                (closed || waited).then_some((attempt, row))
            });
            for (attempt, _) in waiting.filter(|(_, row)| row.stop.is_none()) {
                if closed || self.fits_elsewhere(attempt, id) {
                    self.plan.recalls.push(attempt);
                }
            }
        }
    }

    fn fits_elsewhere(&mut self, attempt: AttemptId, than: WorkerId) -> bool {
        let Some(job) = self.state.jobs.get(&attempt.task.job) else { return false };
        let mark = self.classes.enter(&job.spec);
        let hosts = self.classes.look(mark, self.chooser, self.state, self.fleet);
        let mut found = false;
        hosts.offer(self.fleet, |slot, _| {
            found = self.fleet.room(slot).id != than;
            found
        });
        found
    }
}

fn waiting_of(state: &State, job: JobId, worker: WorkerId) -> usize {
    state.prefetched(worker).filter(|it| it.task.job == job).count()
}
