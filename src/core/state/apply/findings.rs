//! Keeps each job's [`Findings`].

use std::sync::Arc;

use crate::level::USABLE_GPUS_LEVEL;
use crate::model::{Attempt, EndReason, Ending, Findings, JobId, QuickFailures, WorkerId};
use crate::state::State;

impl State {
    /// Updates an array's [`QuickFailures`] with an attempt that has ended. With several nodes, it is unknown which one was at fault.
    pub(super) fn count_quick_failure(&mut self, id: JobId, attempt: &Attempt, ending: &Ending) {
        let ([part], None) = (&attempt.parts[..], attempt.stop) else { return };
        let job = self.jobs.get(&id).expect("a task's job is in memory");
        if self.counters.feature_level < USABLE_GPUS_LEVEL || job.spec.array.is_none() {
            return;
        }
        let (worker, now) = (part.slice.worker, self.now());
        let has_streak = |worker: WorkerId| {
            job.findings.as_ref().is_some_and(|it| it.quick_failures.has_streak(worker))
        };
        let has_failed = [EndReason::Exit, EndReason::Signal, EndReason::OutOfMemoryGpu]
            .contains(&ending.reason);
        let is_quick =
            attempt.started_at.is_some_and(|at| ending.at.since(at) <= QuickFailures::MAX_RUN_TIME);
        if ending.reason == EndReason::Success && has_streak(worker) {
            self.change_findings(id, |it| it.quick_failures.record_success(worker));
        } else if has_failed && is_quick && !ending.blameless && !ending.lacks_results() {
            let has_task = |other: WorkerId| self.attempts_on(other).any(|it| it.task.job == id);
            let runs_elsewhere =
                self.workers.keys().any(|it| *it != worker && !has_streak(*it) && has_task(*it));
            self.change_findings(id, |it| {
                it.quick_failures.record_failure(worker, now, runs_elsewhere)
            });
        }
    }

    pub(super) fn change_findings(&mut self, id: JobId, change: impl FnOnce(&mut Findings)) {
        let mut job = self.jobs.get(&id).expect("a task's job is in memory").clone();
        change(Arc::make_mut(job.findings.get_or_insert_default()));
        self.put_job(id, job);
    }
}
