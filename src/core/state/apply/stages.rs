//! Commands that record the stage of a running attempt, and the loss of a finished one's files.

use std::sync::Arc;

use crate::level::{COORDINATED_GANGS, WAITING_LEVEL};
use crate::model::{
    Attempt, AttemptId, AttemptStage, Capabilities, Job, JobId, Part, PartStatus, Progress, Slice,
    StopReason, TaskStatus, WorkerId,
};
use crate::state::{Outcome, Rejection, State};

impl State {
    /// Whether an attempt on `slices` is [coordinated](Attempt::is_coordinated).
    pub(super) fn can_coordinate(&self, slices: &[Slice]) -> bool {
        let is_capable = |slice: &Slice| {
            let worker = self.workers.get(&slice.worker);
            worker.is_some_and(|it| it.capabilities.contains(Capabilities::GANGS))
        };
        self.counters.feature_level >= COORDINATED_GANGS
            && slices.len() > 1
            && slices.iter().all(is_capable)
    }

    pub(super) fn set_stage(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        stage: AttemptStage,
    ) -> Outcome {
        let now = self.now();
        self.change_running_part(id, worker, |part| {
            if std::mem::replace(&mut part.stage, stage) == AttemptStage::Setup {
                part.setup_ended_at = (stage != AttemptStage::Setup).then_some(now);
            }
        })
    }

    pub(super) fn set_progress(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        progress: Progress,
    ) -> Outcome {
        self.live_attempt(id).filter(|it| it.is_coordinated).ok_or(Rejection::StaleAttempt(id))?;
        self.change_running_part(id, worker, |part| part.progress = Some(progress))
    }

    fn change_running_part(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        change: impl FnOnce(&mut Part),
    ) -> Outcome {
        self.live_attempt(id).ok_or(Rejection::StaleAttempt(id))?;
        let mut task = self.tasks.get(&id.task).expect("a live attempt has a row").clone();
        let TaskStatus::Active(attempt) = &mut task.status else { unreachable!("checked above") };
        let part = attempt.parts.iter_mut().find(|it| it.slice.worker == worker);
        let part = part.filter(|it| it.status == PartStatus::Running);
        change(part.ok_or(Rejection::NoSuchPart(id, worker))?);
        attempt.start_if_ready(self.now());
        self.put_task(id.task, task);
        Ok(Vec::new())
    }

    /// Names the job or the reservation for which an attempt was stopped before its command.
    pub(super) fn why_it_gave_way(&self, id: JobId, attempt: &Attempt) -> Option<String> {
        let gave_way = attempt.stop == Some(StopReason::Preempted)
            && self.counters.feature_level >= WAITING_LEVEL
            && !attempt.prefetched
            && attempt.is_before_command();
        let job = gave_way.then(|| self.jobs.get(&id))??;
        let end = job.spec.max_run_time().map(|length| self.now() + length);
        let reservation = attempt.parts.iter().find_map(|part| {
            let (name, from) =
                self.rules().reserved_from(part.slice.worker, &job.user, self.now())?;
            end.is_none_or(|end| end > from).then(|| format!("reservation {name}"))
        });
        let other = reservation.or(attempt.lender.map(|job| format!("job {job}")))?;
        Some(format!("it gave way to {other} before its command began, which uses no retry"))
    }

    /// Replaces the job's warning, because its outcome still says that the files are on the worker.
    pub(super) fn record_deletion(&mut self, id: AttemptId, worker: WorkerId) -> Outcome {
        let name = &self.workers.get(&worker).ok_or(Rejection::UnknownWorker(worker))?.name;
        if let Some(job) = self.jobs.get(&id.task.job) {
            let warning =
                Some(Arc::new(Job::deletion_notice(id, name, self.counters.feature_level)));
            self.put_job(id.task.job, Job { warning, ..job.clone() });
        }
        Ok(Vec::new())
    }
}
