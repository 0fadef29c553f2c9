//! Prefetching for arrays of short tasks.
//!
//! Between two tasks on a worker there is a round trip: the result is reported and committed, and the next task is placed and
//! sent. For tasks of a few milliseconds, this takes most of the time. So if an array's tasks have proven short and no job ahead
//! in the queue waits for the worker, extra tasks are queued on the worker and start as others finish.

use crate::{
    model::{Attempt, AttemptId, Job, JobId, Millis, Placement, TaskId, WorkerId},
    scheduler::{
        capacity::Resources, class::ClassId, fleet::Slot, round::Round, subqueue::max_running,
    },
    state::{MAX_PREFETCHED, State},
};

/// Run time to prefetch per running task. It covers several round trips, and bounds the delay that a wrong estimate causes.
const PREFETCH_TIME: Millis = Millis(200);
const MAX_PER_SLOT: u64 = 64;
/// Number of tasks that must have finished before their mean run time is trusted.
const MIN_FINISHED: u64 = 8;
/// Nothing is prefetched behind a task that has run this long. A prefetched task that has waited this long is recalled if another
/// worker has free capacity.
const STALL_TIMEOUT: Millis = Millis(2_000);

impl Round<'_> {
    /// Queues tasks from `waiting` on workers behind running tasks of the same job. Called only for the first job of a class that
    /// does not fit, because free capacity is used first.
    pub(super) fn prefetch(
        &mut self,
        class_id: ClassId,
        id: JobId,
        job: &Job,
        mut waiting: impl Iterator<Item = TaskId>,
    ) {
        let class = self.classes.class(class_id).clone();
        let request = &class.request;
        if request.gpus.count > 0 || class.nodes() > 1 || job.spec.array.is_none() {
            return;
        }
        let Some(depth) = self.depth(id, job) else { return };
        let mut left =
            max_running(job).map_or(usize::MAX, |max| max.saturating_sub(self.running(id)));
        let feasible_hosts: Vec<Slot> =
            self.classes.hosts(class_id).feasible_hosts(self.fleet).collect();
        for slot in feasible_hosts {
            if self.is_wanted_by_others(slot, class_id) {
                continue;
            }
            let worker = self.fleet.capacity(slot).id;
            let queued = prefetched_count(self.state, id, worker);
            if queued < self.state.prefetched_on(worker) {
                continue; // Another job has prefetched tasks on this worker.
            }
            let wanted = self.fresh_slots(id, worker, queued / depth as usize) * depth as usize;
            let more = wanted.min(MAX_PREFETCHED).saturating_sub(queued);
            let Some(row) = self.state.workers.get(&worker) else { continue };
            for _ in 0..more.min(left) {
                if self.is_budget_spent() {
                    return;
                }
                let Some(task) = waiting.next() else { return };
                // The resources that the task will hold once it starts.
                let slices = vec![Resources::without_gpus(request).slice(worker, row)];
                self.push(Placement { task, slices, prefetch: true });
                left -= 1;
            }
        }
    }

    /// Returns how many tasks to prefetch per running task, or `None` if the job's tasks have not proven short.
    fn depth(&self, id: JobId, job: &Job) -> Option<u64> {
        let ended = job.completed.len() + job.failed.len();
        if ended < MIN_FINISHED {
            return None;
        }
        let waiting: usize = self
            .fleet
            .schedulable()
            .filter(|(_, capacity)| self.state.prefetched_on(capacity.id) > 0)
            .map(|(_, capacity)| prefetched_count(self.state, id, capacity.id))
            .sum();
        let slots = (self.running(id) - waiting.min(self.running(id))).max(1) as u64;
        let elapsed = self.view.now.since(job.started_at?).0.max(1);
        let mean = (elapsed * slots / ended).max(1);
        // Near the end of an array, leave the remaining tasks for whichever worker is free first.
        let depth = (PREFETCH_TIME.0 / mean).min(MAX_PER_SLOT).min(job.queued.len() / slots);
        (depth > 0).then_some(depth)
    }

    fn is_wanted_by_others(&self, slot: Slot, class_id: ClassId) -> bool {
        let others = self.blocked.iter().filter(|other| **other != class_id);
        others.map(|other| self.classes.hosts(*other)).any(|it| it.could_run_on(self.fleet, slot))
    }

    /// Counts the job's tasks on `worker` that are running or placed in this round, and are not stalled. Returns 0 early if the
    /// count cannot exceed `enough`.
    fn fresh_slots(&self, id: JobId, worker: WorkerId, enough: usize) -> usize {
        let planned = self.plan.placements.iter().filter(|it| it.task.job == id && !it.prefetch);
        let planned = planned.filter(|it| it.slices[0].worker == worker).count();
        let all = || self.state.attempts_on(worker).filter(|it| it.task.job == id);
        if all().count() - prefetched_count(self.state, id, worker) + planned <= enough {
            return 0;
        }
        let now = self.view.now;
        let fresh = |attempt: &Attempt| {
            attempt.stop.is_none()
                && !attempt.prefetched
                && attempt.started_at.is_none_or(|at| now.since(at) < STALL_TIMEOUT)
        };
        all().filter(|it| self.state.live_attempt(*it).is_some_and(fresh)).count() + planned
    }

    /// Recalls prefetched attempts that are stalled while another worker has capacity, or whose worker accepts no new tasks.
    pub(super) fn recall_stalled(&mut self) {
        for id in self.state.with_prefetched().filter(|id| self.view.in_touch.contains(id)) {
            let row = self.state.workers.get(&id);
            let unschedulable = row.is_some_and(|row| !self.view.accepts_tasks(id, row));
            // Prefetched attempts are in placement order, so none after the first recent one is stalled.
            let waiting = self.state.prefetched(id).map_while(|attempt| {
                let row = self.state.live_attempt(attempt)?;
                let waited = self.view.now.since(row.placed_at) >= STALL_TIMEOUT;
                (unschedulable || waited).then_some((attempt, row))
            });
            for (attempt, _) in waiting.filter(|(_, row)| row.stop.is_none()) {
                if unschedulable || self.fits_elsewhere(attempt, id) {
                    self.plan.recalls.push(attempt);
                }
            }
        }
    }

    fn fits_elsewhere(&mut self, attempt: AttemptId, current: WorkerId) -> bool {
        let Some(job) = self.state.jobs.get(&attempt.task.job) else { return false };
        let class_id = self.classes.intern(&job.spec);
        let hosts = self.classes.refresh(class_id, self.scorer, self.state, self.fleet);
        let mut found = false;
        hosts.offer(self.fleet, |slot, _| {
            found = self.fleet.capacity(slot).id != current;
            found
        });
        found
    }
}

fn prefetched_count(state: &State, job: JobId, worker: WorkerId) -> usize {
    state.prefetched(worker).filter(|it| it.task.job == job).count()
}
