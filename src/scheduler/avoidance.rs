//! Decides which workers a job avoids because of its [`Refusals`](crate::model::Refusals), and when a refused task stops trying.

use std::collections::BTreeSet;

use crate::{
    model::{Job, JobId, Part, TaskId, WorkerId, WorkerName},
    scheduler::{
        View,
        capacity::{Capacity, eligible_gpus},
        class::JobClass,
        explain::infeasible_class,
    },
    state::State,
};

/// Number of refusals after which a task fails although further workers are suitable.
const MAX_REFUSALS: usize = 3;

/// Returns the requirements of a submitted job, including the workers that it avoids.
pub(super) fn job_class(state: &State, id: JobId, job: &Job) -> JobClass {
    JobClass { avoided: avoided(state, id, job), ..JobClass::new(state, &job.spec) }
}

/// Returns the workers that a job avoids. A job that has no other worker left avoids none, so that its next attempt either finds a
/// repaired worker or fails.
pub(super) fn avoided(state: &State, id: JobId, job: &Job) -> BTreeSet<WorkerName> {
    let refusers = refusers(job);
    let applies = !refusers.is_empty() && has_alternative(state, id, job, &refusers);
    if applies { refusers } else { BTreeSet::new() }
}

/// Whether a task that `worker` has just refused should try another worker, instead of failing.
pub(crate) fn may_try_elsewhere(state: &State, task: TaskId, worker: WorkerId) -> bool {
    let Some((job, worker)) = state.jobs.get(&task.job).zip(state.workers.get(&worker)) else {
        return false;
    };
    let mut refusers = refusers(job);
    let is_new = refusers.insert(worker.name.clone());
    if !has_alternative(state, task.job, job, &refusers) {
        return false;
    }
    if refusers.len() < MAX_REFUSALS || job.spec.tasks() == 1 {
        return refusers.len() < MAX_REFUSALS;
    }
    // The tasks of an array share their refusals, so a few bad workers would fail all of them.
    let is_hopeless = if job.tasks_start_alike() {
        let class = JobClass::new(state, &job.spec);
        let suitable = state.workers.values().filter(|it| it.is_ready() && class.could_run_on(it));
        let is_majority = 2 * refusers.len() > suitable.count();
        is_majority && !may_be_viable(state, task.job, job, &refusers)
    } else {
        let all = job.refusals.iter().flat_map(|it| it.0.values());
        all.filter(|it| it.task == task.index).count() + usize::from(is_new) >= MAX_REFUSALS
    };
    !is_hopeless
        || has_room(state, &JobClass { avoided: refusers, ..JobClass::new(state, &job.spec) })
}

fn refusers(job: &Job) -> BTreeSet<WorkerName> {
    job.refusals.iter().flat_map(|it| it.0.keys().cloned()).collect()
}

/// Whether the job could run without `refusers`. Drained and unreachable workers count only for a job that may be viable, so that a
/// mistyped command does not wait for them.
fn has_alternative(state: &State, id: JobId, job: &Job, refusers: &BTreeSet<WorkerName>) -> bool {
    let mut avoided = refusers.clone();
    if !may_be_viable(state, id, job, refusers) {
        avoided
            .extend(state.workers.values().filter(|it| !it.is_ready()).map(|it| it.name.clone()));
    }
    infeasible_class(state, &JobClass { avoided, ..JobClass::new(state, &job.spec) }).is_none()
}

/// Whether the job has run before, or has an attempt on other workers than `refusers`.
fn may_be_viable(state: &State, id: JobId, job: &Job, refusers: &BTreeSet<WorkerName>) -> bool {
    let is_elsewhere = |part: &Part| {
        state.workers.get(&part.slice.worker).is_some_and(|it| !refusers.contains(&it.name))
    };
    let mut attempts = state.tasks_of(id).filter_map(|(_, task)| task.attempt());
    job.has_run() || attempts.any(|attempt| attempt.parts.iter().all(is_elsewhere))
}

/// Whether enough ready workers have the free resources for a task of `class`.
fn has_room(state: &State, class: &JobClass) -> bool {
    let view = View::default();
    let free = state.workers.iter().filter(|(id, worker)| {
        let host = Capacity::new(state, &view, **id).zip(eligible_gpus(class, worker));
        worker.is_ready() && host.is_some_and(|(it, gpus)| it.fits(&class.request, gpus))
    });
    free.take(class.nodes()).count() == class.nodes()
}
