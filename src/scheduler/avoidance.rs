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

/// Returns the workers that a job avoids. A job that [is exhausted](is_exhausted) avoids none, so that its next attempt either finds
/// a repaired worker or fails.
pub(super) fn avoided(state: &State, id: JobId, job: &Job) -> BTreeSet<WorkerName> {
    let refusers = refusers(job);
    let applies = !refusers.is_empty() && !is_exhausted(state, id, job, &refusers);
    if applies { refusers } else { BTreeSet::new() }
}

/// Whether [`avoided`] depends on the workers' free resources, besides their settings.
pub(super) fn depends_on_room(job: &Job) -> bool {
    job.refusals.as_ref().is_some_and(|it| it.0.len() >= MAX_REFUSALS) && !job.has_run()
}

/// Whether a task that `worker` has just refused should try another worker, instead of failing.
pub(crate) fn may_try_elsewhere(state: &State, task: TaskId, worker: WorkerId) -> bool {
    let Some((job, worker)) = state.jobs.get(&task.job).zip(state.workers.get(&worker)) else {
        return false;
    };
    let mut refusers = refusers(job);
    let is_new = refusers.insert(worker.name.clone());
    if is_exhausted(state, task.job, job, &refusers) {
        return false;
    }
    if job.spec.tasks() == 1 {
        return refusers.len() < MAX_REFUSALS;
    }
    // A few bad workers can refuse any task of an array, so the count matters only if the task itself may be at fault.
    let all = job.refusals.iter().flat_map(|it| it.0.values());
    let own = all.filter(|it| it.task == task.index).count() + usize::from(is_new);
    job.tasks_start_alike() || own < MAX_REFUSALS || has_room(state, job, &refusers)
}

/// Whether waiting for a worker other than `refusers` is pointless: none is suitable, or most have refused a job that has run
/// nowhere and the others are busy.
fn is_exhausted(state: &State, id: JobId, job: &Job, refusers: &BTreeSet<WorkerName>) -> bool {
    let is_majority = || {
        let class = JobClass::new(state, &job.spec);
        let suitable = state.workers.values().filter(|it| it.is_ready() && class.could_run_on(it));
        2 * refusers.len() > suitable.count()
    };
    !has_alternative(state, id, job, refusers)
        || (refusers.len() >= MAX_REFUSALS
            && job.tasks_start_alike()
            && !may_be_viable(state, id, job, refusers)
            && is_majority()
            && !has_room(state, job, refusers))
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

/// Whether enough ready workers other than `refusers` have the free resources for a task of the job.
fn has_room(state: &State, job: &Job, refusers: &BTreeSet<WorkerName>) -> bool {
    let class = &JobClass { avoided: refusers.clone(), ..JobClass::new(state, &job.spec) };
    let view = View::default();
    let free = state.workers.iter().filter(|(id, worker)| {
        let host = Capacity::new(state, &view, **id).zip(eligible_gpus(class, worker));
        worker.is_ready() && host.is_some_and(|(it, gpus)| it.fits(&class.request, gpus))
    });
    free.take(class.nodes()).count() == class.nodes()
}
