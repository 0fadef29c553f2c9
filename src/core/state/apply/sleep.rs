//! Commands that put the tasks of a service to [sleep](Sleep), and wake them.

use std::sync::Arc;

use crate::model::{AttemptId, IndexSet, Job, JobId, Sleep, StopReason, TaskStatus};
use crate::state::{Outcome, Rejection, State};

impl State {
    pub(super) fn set_asleep(&mut self, id: JobId, tasks: &IndexSet, asleep: bool) -> Outcome {
        let job = self.unfinished_job(id)?;
        let old = job.sleep.as_deref().ok_or(Rejection::UnknownJob(id))?;
        if let Some(index) = tasks.without(&job.spec.indices()).first() {
            return Err(Rejection::UnknownTask(id, index));
        }
        let mut sleep = Sleep { version: old.version + 1, ..old.clone() };
        if asleep {
            sleep.tasks.extend(tasks);
        } else {
            (sleep.tasks, sleep.woken_at) = (old.tasks.without(tasks), self.now());
        }
        self.put_job(id, Job { sleep: Some(Arc::new(sleep)), ..job.clone() });
        Ok(Vec::new())
    }

    pub(super) fn stop_asleep(&mut self, id: AttemptId) -> Outcome {
        let is_asleep = self.job(id.task.job)?.is_asleep(id.task.index);
        let attempt = self.live_attempt(id).filter(|it| is_asleep && it.stop.is_none());
        attempt.ok_or(Rejection::StaleAttempt(id))?;
        let mut events = Vec::new();
        self.stop_attempt(id.task, StopReason::Requeue, &mut events);
        let mut task = self.tasks.get(&id.task).expect("a live attempt has a row").clone();
        let TaskStatus::Active(attempt) = &mut task.status else {
            unreachable!("the attempt is live")
        };
        attempt.sleeps = true;
        // The service has worked, so its earlier faults say nothing about its next attempt.
        task.avoid.clear();
        (task.failures, task.cluster_failures) = (0, 0);
        self.put_task(id.task, task);
        Ok(events)
    }
}
