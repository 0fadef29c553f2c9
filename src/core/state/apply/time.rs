//! Sets cluster time back. Times that users gave, such as `--begin` and reservations, stay as they are. So do the times
//! of datasets and of removals, which workers compare.

use std::sync::Arc;

use crate::model::{
    Attempt, Collect as _, EventKind, GpuFaults, Job, Link, Millis, Mode, Note, PartStatus, Task,
    TaskStatus, Timestamp, Worker,
};
use crate::state::{Outcome, State, time_shifts::Gap};

/// Corrects one recorded time.
type Correct<'a> = &'a dyn Fn(&mut Timestamp);

impl State {
    pub(super) fn set_time_back(&mut self, to: Timestamp) -> Outcome {
        let length = self.now().since(to);
        if length == Millis(0) {
            return Ok(Vec::new());
        }
        while self.now() > to {
            let (now, set_back) = (self.now(), self.counters.time_shifts.set_back);
            let gap = self.counters.time_shifts.remove(now.since(to), now);
            self.correct_times(gap);
            self.keys.change_all(|_, it| {
                it.at = gap.correct(it.at.before(set_back)) + set_back + gap.length
            });
        }
        self.set_lab_time_back(to);
        self.rebuild();
        let text = format!("cluster time was set back by {length}, to the controllers' clocks");
        self.emit(None, EventKind::Other(Note::new("CLOCK", text)));
        Ok(Vec::new())
    }

    fn correct_times(&mut self, gap: Gap) {
        let correct: Correct<'_> = &|time| *time = gap.correct(*time);
        correct(&mut self.counters.now);
        self.counters.streaks.times_mut().for_each(correct);
        let active = self.active_tasks().map(|(id, ..)| id.job).into_set();
        self.jobs.change_all(|id, job| {
            // The token of a running job with steps is signed with this time.
            if !active.contains(id) || job.spec.batch().steps.is_none() {
                correct(&mut job.submitted_at);
            }
            correct_job(job, correct);
        });
        self.tasks.change_all(|_, task| correct_task(task, correct));
        self.workers.change_all(|_, worker| correct_worker(worker, correct));
        self.tokens.change_all(|_, token| {
            let lifetime = token.expires_at.map(|end| end.since(token.created_at));
            correct(&mut token.created_at);
            token.expires_at = lifetime.map(|it| token.created_at + it);
        });
        self.blobs.change_all(|_, it| correct(&mut it.at));
        self.shares.change_all(|_, it| correct(&mut it.at));
        self.outbox.change_all(|_, it| correct(&mut it.at));
        self.secrets.change_all(|_, it| correct(&mut it.updated_at));
        self.destinations.change_all(|_, it| {
            correct(&mut it.updated_at);
            it.status
                .last_delivered_at
                .iter_mut()
                .chain(&mut it.status.last_error_at)
                .for_each(correct);
        });
    }
}

fn correct_job(job: &mut Job, correct: Correct<'_>) {
    [&mut job.started_at, &mut job.finished_at, &mut job.latest_end]
        .into_iter()
        .flatten()
        .for_each(correct);
    job.hold.iter_mut().for_each(|it| correct(&mut it.at));
    job.first_failure.iter_mut().for_each(|it| correct(&mut it.ending.at));
    job.sleep.iter_mut().for_each(|it| correct(&mut Arc::make_mut(it).woken_at));
    job.findings
        .iter_mut()
        .flat_map(|it| Arc::make_mut(it).quick_failures.times_mut())
        .for_each(correct);
    if let Some(GpuFaults::One { at, .. }) = job.gpu_faults.as_deref_mut() {
        correct(at);
    }
}

fn correct_task(task: &mut Task, correct: Correct<'_>) {
    task.given_up.iter_mut().for_each(|it| correct_attempt(it, correct));
    match &mut task.status {
        TaskStatus::Queued { not_before, last } => {
            correct(not_before);
            last.iter_mut().for_each(|it| correct(&mut it.at));
        }
        TaskStatus::Active(attempt) => correct_attempt(attempt, correct),
        TaskStatus::Ended { .. } => {}
    }
}

fn correct_attempt(attempt: &mut Attempt, correct: Correct<'_>) {
    attempt.started_at.iter_mut().chain([&mut attempt.placed_at]).for_each(correct);
    attempt.common_start.iter_mut().for_each(correct);
    for part in &mut attempt.parts {
        part.released_at.iter_mut().chain(&mut part.setup_ended_at).for_each(correct);
        if let PartStatus::Ended(ending) = &mut part.status {
            correct(&mut ending.at);
        }
    }
}

fn correct_worker(worker: &mut Worker, correct: Correct<'_>) {
    correct(&mut worker.registered_at);
    correct(&mut worker.connection.since);
    if let Mode::Draining { since, .. } = &mut worker.mode {
        correct(since);
    }
    if let Link::Silent { since } = &mut worker.link {
        correct(since);
    }
}
