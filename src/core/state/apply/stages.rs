//! Commands that record the stage of a running attempt, and the loss of a finished one's files.

use std::sync::Arc;

use crate::model::{AttemptId, AttemptStage, Job, PartStatus, TaskStatus, WorkerId};
use crate::state::{Outcome, Rejection, State};

impl State {
    pub(super) fn set_stage(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        stage: AttemptStage,
    ) -> Outcome {
        self.live_attempt(id).ok_or(Rejection::StaleAttempt(id))?;
        let mut task = self.tasks.get(&id.task).expect("a live attempt has a row").clone();
        let TaskStatus::Active(attempt) = &mut task.status else { unreachable!("checked above") };
        let part = attempt.parts.iter_mut().find(|it| it.slice.worker == worker);
        let part = part.filter(|it| it.status == PartStatus::Running);
        let part = part.ok_or(Rejection::NoSuchPart(id, worker))?;
        if std::mem::replace(&mut part.stage, stage) == AttemptStage::Setup {
            part.setup_ended_at = (stage != AttemptStage::Setup).then_some(self.now());
        }
        self.put_task(id.task, task);
        Ok(Vec::new())
    }

    /// Replaces the job's warning, because its outcome still says that the files are on the worker.
    pub(super) fn record_deletion(&mut self, id: AttemptId, worker: WorkerId) -> Outcome {
        let name = &self.workers.get(&worker).ok_or(Rejection::UnknownWorker(worker))?.name;
        if let Some(job) = self.jobs.get(&id.task.job) {
            let warning = Some(Arc::new(Job::deletion_notice(id, name)));
            self.put_job(id.task.job, Job { warning, ..job.clone() });
        }
        Ok(Vec::new())
    }
}
