//! Keeps each job's [`Refusals`].
//!
//! The leader decides whether a refused task may try another worker, because that takes the scheduler's feasibility check. If so,
//! it marks the start failure as [`blameless`](Ending::blameless). Any other start failure is the task's own.

use std::sync::Arc;

use crate::level::WORKER_FAULTS_LEVEL;
use crate::model::{
    Attempt, EndReason, Ending, Job, JobId, Part, Refusals, TaskId, WorkerId, counted,
};
use crate::state::{Event, State};

/// Number of failed tasks after which a start failure also fails the waiting tasks of an array that has never run. It is more than
/// one, so that a passing fault, such as a failed image pull, does not end the array.
const MAX_FAILED_STARTS: u64 = 10;

impl State {
    /// Records the refusal, if `ending` is one.
    pub(super) fn record_refusal(&mut self, task: TaskId, worker: WorkerId, ending: &Ending) {
        if !self.is_refusal(ending) {
            return;
        }
        let name =
            self.workers.get(&worker).expect("a live part's worker is registered").name.clone();
        self.change_refusals(task.job, |it| it.insert(name, task.index, ending.message.as_deref()));
    }

    /// Returns the start failure that decides the outcome of an attempt, if a worker refused it and the task may try another one.
    /// It replaces the errors of the other nodes, which it caused.
    pub(super) fn deciding_refusal(&self, attempt: &Attempt) -> Option<Ending> {
        let refusals =
            attempt.parts.iter().filter_map(Part::ending).filter(|it| self.is_refusal(it));
        let first = refusals.clone().find(|it| it.blameless)?;
        let deciding = refusals.clone().find(|it| !it.blameless).unwrap_or(first);
        Some(Ending { tail: None, results: None, ..deciding.clone() })
    }

    /// Handles a start failure that counts against its task: names the workers in `ending`, and forgets the refusals that no
    /// other task is still acting on. A task that starts nowhere says nothing about the workers.
    pub(super) fn blame_task(&mut self, task: TaskId, ending: &mut Ending) {
        let Some(refusals) = self.jobs.get(&task.job).and_then(|job| job.refusals.as_deref())
        else {
            return;
        };
        if refusals.0.len() > 1 {
            let workers = counted(refusals.0.len(), "worker");
            ending.message = Some(format!("refused by {workers}: {}", refusals.describe()));
        }
        let is_waiting = |index| {
            self.tasks.get(&TaskId { index, ..task }).is_some_and(|it| it.attempt().is_none())
        };
        let mut kept = refusals.clone();
        kept.0.retain(|_, refusal| is_waiting(refusal.task));
        self.change_refusals(task.job, |it| *it = kept);
    }

    /// Fails the waiting tasks of an array that cannot start anywhere, after one more task has failed to start. The caller must then
    /// check whether the whole job has finished.
    pub(super) fn fail_unstartable(&mut self, id: JobId, events: &mut Vec<Event>) {
        let job = self.jobs.get(&id).expect("a task's job is in memory");
        if job.failed.len() >= MAX_FAILED_STARTS
            && !job.has_run()
            && job.tasks_start_alike()
            && let Some(first) = job.first_failure.as_ref().filter(|it| self.is_refusal(&it.ending))
        {
            let ending = Ending { at: self.now(), ..first.ending.clone() };
            self.fail_waiting_tasks(id, ending, events);
        }
    }

    /// Lets a job try all workers again.
    pub(super) fn clear_refusals(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get(&id).filter(|job| job.findings.is_some()) {
            self.put_job(id, Job { findings: None, ..job.clone() });
        }
        if self.jobs.get(&id).is_some_and(|job| job.refusals.is_some()) {
            self.change_refusals(id, |it| it.0.clear());
        }
    }

    pub(super) fn is_refusal(&self, ending: &Ending) -> bool {
        ending.reason == EndReason::StartFailed
            && self.counters.feature_level >= WORKER_FAULTS_LEVEL
    }

    fn change_refusals(&mut self, id: JobId, change: impl FnOnce(&mut Refusals)) {
        let job = self.jobs.get(&id).expect("looked up by the caller");
        let mut refusals = job.refusals.as_deref().cloned().unwrap_or_default();
        change(&mut refusals);
        let refusals = (!refusals.0.is_empty()).then(|| Arc::new(refusals));
        self.put_job(id, Job { refusals, ..job.clone() });
    }
}
