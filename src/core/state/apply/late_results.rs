//! Accepts the result of an attempt that ended by itself on an unreachable worker, although the attempt was given up meanwhile.

use crate::level::{EXACT_RESULTS_LEVEL, WORKER_FAULTS_LEVEL};
use crate::model::{
    Attempt, AttemptId, EndReason, Ending, Epoch, IndexSet, JobId, Part, PartStatus, StopReason,
    Task, TaskId, TaskStatus, WorkerId,
};
use crate::state::{Outcome, Rejection, State};

/// The stored message of a part that was given up.
pub(super) const GIVEN_UP: &str = "its worker was out of touch for too long";

impl State {
    /// Whether attempt `id` was given up on `worker`, and should be reinstated because it has ended there with `ending`.
    ///
    /// A failure counts only if the outage cannot have caused it through the job's other nodes, or a preemption.
    pub fn accepts_late(&self, id: AttemptId, worker: WorkerId, ending: &Ending) -> bool {
        let Some(attempt) = self.given_up_on(id, worker) else { return false };
        let level = self.counters.feature_level;
        let has_succeeded = |ending: &Ending| {
            ending.reason == EndReason::Success
                || (level >= EXACT_RESULTS_LEVEL && ending.lacks_results())
        };
        if !has_succeeded(ending) {
            return ending.is_own_result() && attempt.parts.len() == 1 && attempt.stop.is_none();
        }
        let has_steps =
            self.jobs.get(&id.task.job).is_some_and(|it| it.spec.batch().steps.is_some());
        let may_succeed =
            |part: &Part| is_given_up(part) || part.ending().is_some_and(has_succeeded);
        (has_steps && attempt.parts[0].slice.worker == worker)
            || attempt.parts.iter().all(may_succeed)
    }

    /// Returns the value of [`Task::given_up`] for a task that is requeued after `attempt`.
    pub(super) fn keep_if_given_up(&self, attempt: Attempt) -> Option<Box<Attempt>> {
        let may_return = self.counters.feature_level >= WORKER_FAULTS_LEVEL
            && attempt.stop != Some(StopReason::Requeue)
            && attempt.parts.iter().any(is_given_up);
        may_return.then(|| Box::new(attempt))
    }

    pub(super) fn reinstate_attempt(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
    ) -> Outcome {
        let mut attempt = self.given_up_on(id, worker).ok_or(Rejection::StaleAttempt(id))?.clone();
        self.check_not_in_doubt(id.task.job)?;
        if !self.worker_at_epoch(worker, epoch)?.is_connected() {
            return Err(Rejection::WorkerNotReady(worker));
        }
        let has_started = attempt.started_at.is_some();
        let part = attempt.parts.iter_mut().find(|part| part.slice.worker == worker);
        let part = part.expect("the attempt was given up on this worker");
        if part.slice.epoch != epoch {
            return Err(Rejection::StaleEpoch(worker));
        }
        if part.released_at.is_none() && !self.fits_now(part) {
            return Err(Rejection::NoRoom { task: id.task, worker });
        }
        part.status = if has_started { PartStatus::Running } else { PartStatus::Assigned };
        let mut task = self.tasks.get(&id.task).expect("looked up above").clone();
        if attempt.stop != Some(StopReason::Preempted) {
            task.cluster_failures = task.cluster_failures.saturating_sub(1);
        }
        task.avoid.remove(&worker);
        let status = TaskStatus::Active(Attempt { prefetched: false, reinstated: true, ..attempt });
        self.put_task(id.task, Task { status, given_up: None, ..task });
        Ok(Vec::new())
    }

    /// Makes these waiting tasks run again, whatever becomes of their earlier attempts.
    pub(super) fn refuse_late_results(&mut self, job: JobId, indices: &IndexSet) {
        let is_meant =
            |id: &TaskId, task: &Task| task.given_up.is_some() && indices.contains(id.index);
        let tasks = self.tasks_of(job).filter(|(id, task)| is_meant(id, task));
        for (id, task) in tasks.map(|(id, task)| (*id, task.clone())).collect::<Vec<_>>() {
            self.put_task(id, Task { given_up: None, ..task });
        }
    }

    fn given_up_on(&self, id: AttemptId, worker: WorkerId) -> Option<&Attempt> {
        let attempt = self.tasks.get(&id.task)?.given_up.as_deref()?;
        (attempt.number == id.number && is_given_up(attempt.part_on(worker)?)).then_some(attempt)
    }
}

fn is_given_up(part: &Part) -> bool {
    part.ending().is_some_and(|it| {
        it.reason == EndReason::NodeLost && it.message.as_deref() == Some(GIVEN_UP)
    })
}
