//! Decides which workers a job avoids because of its [`Refusals`](crate::model::Refusals) and its
//! [preferred workers](Job::preferred), and when a refused task stops trying.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{
        IndexSet, Job, JobId, JobSpec, Layout, MissingPaths, Part, TaskId, WorkerId, WorkerName,
    },
    scheduler::{
        View,
        capacity::{Capacity, eligible_gpus},
        class::{Avoided, JobClass},
        explain::infeasible_class,
    },
    state::State,
};

/// Number of refusals after which a task fails although further workers are suitable.
const MAX_REFUSALS: usize = 3;
const REFUSED: &str = "avoided after a start failure";
const NOT_PREFERRED: &str = "not known to have the job's directory and Python environment";
const LACKS_DATA: &str = "not known to have the job's datasets";

/// Returns the requirements of a submitted job, including the workers that it avoids.
pub(super) fn job_class(state: &State, id: JobId, job: &Job) -> JobClass {
    JobClass { avoided: avoided(state, id, job), ..JobClass::new(state, &job.spec) }
}

/// Returns the workers that a job avoids. A job that [is exhausted](is_exhausted) ignores its refusals, so that its next attempt
/// either finds a repaired worker or fails.
pub(super) fn avoided(state: &State, id: JobId, job: &Job) -> Avoided {
    let refusers = refusers(job);
    let applies = !refusers.is_empty() && !is_exhausted(state, id, job, &refusers);
    let refused = if applies { as_refused(refusers) } else { Avoided::new() };
    only_preferred(state, job, &refused).unwrap_or(refused)
}

/// Returns `refused` and all workers that the job does not prefer. Returns `None` if the job has no preference, or the ready
/// workers that remain could not run it.
fn only_preferred(state: &State, job: &Job, refused: &Avoided) -> Option<Avoided> {
    let preferred = job.preferred.as_ref()?;
    let is_preferred = |id: &WorkerId| u32::try_from(id.0).is_ok_and(|it| preferred.contains(it));
    let others = state.workers.iter().filter(|(id, _)| !is_preferred(id));
    let reason = if job.spec.project().datasets.is_empty() { NOT_PREFERRED } else { LACKS_DATA };
    let mut avoided = Avoided::from_iter(others.map(|(_, it)| (it.name.clone(), reason)));
    avoided.extend(refused.clone());
    let mut class = JobClass { avoided: avoided.clone(), ..JobClass::new(state, &job.spec) };
    class
        .excluded
        .extend(state.workers.values().filter(|it| !it.is_ready()).map(|it| it.name.clone()));
    infeasible_class(state, &class).is_none().then_some(avoided)
}

/// Whether the job avoids workers that it does not prefer.
pub(super) fn follows_preference(state: &State, id: JobId, job: &Job) -> bool {
    avoided(state, id, job).values().any(|reason| [NOT_PREFERRED, LACKS_DATA].contains(reason))
}

/// Returns the [preferred workers](Job::preferred) of a new job: the suitable ones that lack the least. Returns none if all
/// suitable workers in `missing` are alike.
pub fn preferred_workers(
    state: &State,
    spec: &JobSpec,
    missing: &BTreeMap<WorkerId, MissingPaths>,
) -> IndexSet {
    let class = JobClass::new(state, spec);
    // With `--nodes any`, a worker may contribute a single GPU.
    let is_suitable = |id: &WorkerId| {
        state.workers.get(id).is_some_and(|worker| match spec.layout {
            Layout::Anywhere => class.admits(worker) && class.matching_gpus(worker).count() > 0,
            Layout::Single | Layout::Nodes(_) => class.could_run_on(worker),
        })
    };
    let suitable = Vec::from_iter(missing.iter().filter(|(id, _)| is_suitable(id)));
    let least = suitable.iter().map(|(_, it)| **it).min();
    let best = Vec::from_iter(suitable.iter().filter(|(_, it)| Some(**it) == least));
    if best.len() == suitable.len() {
        return IndexSet::new();
    }
    best.into_iter().filter_map(|(id, _)| u32::try_from(id.0).ok()).collect()
}

fn as_refused(workers: BTreeSet<WorkerName>) -> Avoided {
    workers.into_iter().map(|name| (name, REFUSED)).collect()
}

/// Whether [`avoided`] depends on the workers' free resources, besides their settings.
pub(super) fn depends_on_room(job: &Job) -> bool {
    job.refusals.as_ref().is_some_and(|it| it.0.len() >= MAX_REFUSALS) && !job.has_run()
}

/// Whether a task that `worker` has just refused should try another worker, instead of failing.
pub fn may_try_elsewhere(state: &State, task: TaskId, worker: WorkerId) -> bool {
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
    let avoided = as_refused(avoided);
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
    let class =
        &JobClass { avoided: as_refused(refusers.clone()), ..JobClass::new(state, &job.spec) };
    let view = View::default();
    let free = state.workers.iter().filter(|(id, worker)| {
        let host = Capacity::new(state, &view, **id).zip(eligible_gpus(class, worker));
        worker.is_ready() && host.is_some_and(|(it, gpus)| it.fits(&class.request, gpus))
    });
    free.take(class.nodes()).count() == class.nodes()
}
