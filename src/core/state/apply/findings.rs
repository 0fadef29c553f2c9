//! Keeps each job's [`Findings`], and the workers' [`Streaks`](crate::model::Streaks).

use std::sync::Arc;

use crate::level::{BLAME_LEVEL, USABLE_GPUS_LEVEL};
use crate::model::{
    Attempt, EndReason, Ending, Findings, JobId, Millis, QuickFailures, Run, Slice, Work, WorkerId,
};
use crate::state::State;

/// A trial is chosen among the jobs whose ids are this near to that of the failed one.
const MAX_DISTANCE: u64 = 10_000;

impl State {
    /// Records what an ended attempt shows about its worker. With several nodes, it is unknown which one was at fault.
    pub(super) fn count_quick_failure(&mut self, id: JobId, attempt: &Attempt, ending: &Ending) {
        let ([part], None) = (&attempt.parts[..], attempt.stop) else { return };
        if self.counters.feature_level >= BLAME_LEVEL {
            return self.update_streaks(id, attempt, ending);
        }
        let job = self.jobs.get(&id).expect("a task's job is in memory");
        if self.counters.feature_level < USABLE_GPUS_LEVEL || job.spec.array.is_none() {
            return;
        }
        let (worker, now) = (part.slice.worker, self.now());
        let has_streak = |worker: WorkerId| {
            job.findings.as_ref().is_some_and(|it| it.quick_failures.has_streak(worker))
        };
        if ending.reason == EndReason::Success && has_streak(worker) {
            self.change_findings(id, |it| it.quick_failures.record_success(worker));
        } else if is_quick_failure(attempt, ending) {
            let has_task = |other: WorkerId| self.attempts_on(other).any(|it| it.task.job == id);
            let runs_elsewhere =
                self.workers.keys().any(|it| *it != worker && !has_streak(*it) && has_task(*it));
            self.change_findings(id, |it| {
                it.quick_failures.record_failure(worker, now, runs_elsewhere)
            });
        }
    }

    fn update_streaks(&mut self, id: JobId, attempt: &Attempt, ending: &Ending) {
        let (now, has_failed) = (self.now(), is_quick_failure(attempt, ending));
        if self.counters.streaks.0.is_empty() && !has_failed {
            return;
        }
        let (work, run) = (self.work_of(id), self.run_of(attempt));
        if ending.reason == EndReason::Success {
            self.counters.streaks.record_success(work, run);
        }
        if !has_failed {
            return;
        }
        // This includes the downloads, and the worker's diagnosis.
        let run_time = now.since(attempt.placed_at).min(QuickFailures::MAX_RUN_TIME);
        let streaks = &self.counters.streaks;
        let mut streak = streaks.get_or_new(work, run.worker);
        let proof_time = streak.proof_time.max(Millis(2 * run_time.0));
        let has_lasted = |it: &Attempt| {
            !it.is_before_command() && it.started_at.is_some_and(|at| now.since(at) > proof_time)
        };
        let is_proof = |it: &Attempt| has_lasted(it) && streak.is_tested_by(self.run_of(it));
        if self.attempts_of_work(work, run.worker).any(is_proof) {
            streak.end();
        }
        if streak.extend(run, run_time, now) {
            let runs_elsewhere = self.workers.keys().filter(|it| **it != run.worker).any(|other| {
                let is_suspect = streaks.get(work, *other).is_some_and(|it| it.is_suspect());
                self.attempts_of_work(work, *other).any(|it| !is_suspect || has_lasted(it))
            });
            let is_waiting = |id: &JobId| {
                let job = self.jobs.get(id);
                job.is_some_and(|it| self.is_eligible(it, now) && Work::of(*id, it) == work)
            };
            let near = self.pending().filter(|it| it.0.abs_diff(id.0) <= MAX_DISTANCE);
            streak.start_pause(now, runs_elsewhere, near.filter(is_waiting));
        }
        self.counters.streaks.put(streak);
    }

    pub(super) fn record_trial(&mut self, id: JobId, slices: &[Slice]) {
        let now = self.now();
        self.counters.streaks.forget_old(now);
        if let ([slice], false) = (slices, self.counters.streaks.0.is_empty()) {
            let work = self.work_of(id);
            self.counters.streaks.record_placement(work, slice.worker, now);
        }
    }

    pub(super) fn forget_streaks(&mut self, id: JobId) {
        let work = self.work_of(id);
        self.counters.streaks.0.retain(|it| it.work != work);
    }

    fn work_of(&self, id: JobId) -> Work {
        Work::of(id, self.jobs.get(&id).expect("an unfinished job is in memory"))
    }

    fn attempts_of_work(&self, work: Work, worker: WorkerId) -> impl Iterator<Item = &Attempt> {
        let ids = self.attempts_on(worker).filter(move |it| self.work_of(it.task.job) == work);
        ids.filter_map(|it| self.live_attempt(it))
    }

    fn run_of(&self, attempt: &Attempt) -> Run {
        let Slice { worker, gpus, .. } = &attempt.parts[0].slice;
        let gpus = gpus.iter().filter_map(|it| self.workers.get(worker)?.gpu(&it.gpu));
        let gpus = gpus.fold(0, |bits, it| bits | 1 << (it.index % u64::BITS));
        Run { worker: *worker, gpus, placed_at: attempt.placed_at }
    }

    pub(super) fn change_findings(&mut self, id: JobId, change: impl FnOnce(&mut Findings)) {
        let mut job = self.jobs.get(&id).expect("a task's job is in memory").clone();
        change(Arc::make_mut(job.findings.get_or_insert_default()));
        self.put_job(id, job);
    }
}

/// Whether the command has failed quickly, and for no known fault of the cluster.
fn is_quick_failure(attempt: &Attempt, ending: &Ending) -> bool {
    let reasons = [EndReason::Exit, EndReason::Signal, EndReason::OutOfMemoryGpu];
    let has_failed =
        reasons.contains(&ending.reason) && !ending.blameless && !ending.lacks_results();
    has_failed
        && attempt.started_at.is_some_and(|at| ending.at.since(at) <= QuickFailures::MAX_RUN_TIME)
}
