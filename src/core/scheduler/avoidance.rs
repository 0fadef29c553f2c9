//! Decides which workers and GPUs a job avoids because of its [`Refusals`](crate::model::Refusals), its
//! [`Findings`](crate::model::Findings) and its [preferred workers](Job::preferred), and when a refused task stops trying.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{
        Collect as _, CudaCode, GpuRequest, IndexSet, Job, JobId, JobSpec, MissingPaths, Part,
        Slice, TaskId, Timestamp, UserName, WorkerId, WorkerName,
    },
    scheduler::{
        View,
        capacity::{Capacity, eligible_gpus},
        class::{Avoided, JobClass},
        gpu_choice::{GpuFilter, can_run, small_size},
        infeasible::infeasible_class,
    },
    state::State,
};

/// Number of refusals after which a task fails although further workers are suitable.
const MAX_REFUSALS: usize = 3;
/// Maximum number of packages in a job's findings.
const MAX_CUDA_CODE: usize = 8;
const REFUSED: &str = "avoided after a start failure";
const FAILS_QUICKLY: &str =
    "avoided for now, because tasks like this one failed there quickly, and run elsewhere";
const ON_TRIAL: &str = "tried with one task at a time, because several like this one failed there quickly; `drigs release JOB` ends that";
const NOT_PREFERRED: &str = "not known to have the job's directory and Python environment";
const LACKS_DIRECTORY: &str = "not known to have the submitter's directory and Python environment";
const LACKS_DATA: &str = "not known to have the job's datasets";
const LACKS_OUTPUT: &str = "waiting for the output files that the job resumes from";

/// Returns the requirements of a submitted job, including the workers that it avoids.
pub(super) fn job_class(state: &State, id: JobId, job: &Job, now: Timestamp) -> JobClass {
    let (avoided, gpus) = restrictions(state, id, job, now);
    JobClass { avoided, gpus, ..JobClass::new(state, &job.user, &job.spec) }
}

/// Returns the workers and GPUs that a job avoids. Each step applies only if the job can still run after it. A job that
/// [is exhausted](is_exhausted) ignores its refusals, so that its next attempt either finds a repaired worker or fails.
pub(super) fn restrictions(
    state: &State,
    id: JobId,
    job: &Job,
    now: Timestamp,
) -> (Avoided, GpuFilter) {
    let takes_any =
        matches!(job.spec.request.gpus, GpuRequest { count: 1.., model: None, memory: None, .. });
    let small = small_size(state).filter(|_| takes_any);
    let paused = paused_workers(state, id, job, now);
    if small.is_none() && !may_avoid(job) && paused.is_empty() {
        return Default::default();
    }
    let refusers = refusers(job);
    let applies = !refusers.is_empty() && !is_exhausted(state, id, job, &refusers);
    let mut class = class_without(state, job, if applies { refusers } else { BTreeSet::new() });
    class.gpus.small = small;
    if small.is_some() && infeasible_class(state, &class).is_some() {
        class.gpus.small = None;
    }
    for reason in [FAILS_QUICKLY, ON_TRIAL] {
        let workers = paused.iter().filter(|it| it.2 == reason).map(|it| it.0);
        avoid_if_possible(state, &mut class, workers, reason);
    }
    if let Some(preferred) = &job.preferred {
        let is_other = |id: &WorkerId| !u32::try_from(id.0).is_ok_and(|it| preferred.contains(it));
        let reason =
            if job.spec.project().datasets.is_empty() { NOT_PREFERRED } else { LACKS_DATA };
        avoid_if_possible(
            state,
            &mut class,
            state.workers.keys().copied().filter(is_other),
            reason,
        );
    }
    if let Some(worker) = job.early_worker() {
        class.avoided.extend(others_than(state, worker).map(|it| (it, LACKS_OUTPUT)));
    }
    (class.avoided, class.gpus)
}

/// Returns the workers that a job avoids because of quick failures, each with the end of that, and the reason.
pub(super) fn paused_workers(
    state: &State,
    id: JobId,
    job: &Job,
    now: Timestamp,
) -> Vec<(WorkerId, Timestamp, &'static str)> {
    let own = job.findings.iter().flat_map(|it| it.quick_failures.avoided(now));
    let own = own.map(|(worker, end)| (worker, end, FAILS_QUICKLY));
    let pauses = state.counters.streaks.of_job(id, job).map(|it| it.pause()).map(|it| {
        (it.worker, it.end_for(id, job), if it.is_blamed { FAILS_QUICKLY } else { ON_TRIAL })
    });
    own.chain(pauses).filter(|(_, end, _)| *end > now).collect()
}

/// If a placement of `task` is a worker's [trial](crate::model::Streaks), returns the task to place instead. An array that runs one
/// task at a time keeps its order.
pub(super) fn trial_task(
    state: &State,
    (task, job): (TaskId, &Job),
    slices: &[Slice],
    now: Timestamp,
) -> Option<TaskId> {
    let [slice] = slices else { return None };
    let mut streaks = state.counters.streaks.of_job(task.job, job);
    let streak = streaks.find(|it| it.worker == slice.worker && it.is_trial_due(now))?;
    let may_reorder = job.spec.array.as_ref().is_some_and(|it| it.max_running != Some(1));
    let ready = job.ready_tasks();
    let index = ready.iter().nth(streak.trial_position(ready.len() as usize));
    Some(TaskId { index: index.filter(|_| may_reorder).unwrap_or(task.index), ..task })
}

/// Whether the job has a record that can make it avoid workers.
pub(super) fn may_avoid(job: &Job) -> bool {
    job.refusals.is_some()
        || job.preferred.is_some()
        || job.findings.is_some()
        || job.early_worker().is_some()
}

/// Whether a task of the job could start on `worker` now.
pub fn has_room_on(state: &State, id: JobId, job: &Job, worker: WorkerId) -> bool {
    let avoided = restrictions(state, id, job, state.counters.now).0.into_keys();
    has_room(state, job, &avoided.chain(others_than(state, worker)).into_set())
}

fn others_than(state: &State, worker: WorkerId) -> impl Iterator<Item = WorkerName> {
    state.workers.iter().filter(move |it| *it.0 != worker).map(|it| it.1.name.clone())
}

/// Makes the class avoid `workers`, unless the ready workers that remain could not run it.
fn avoid_if_possible(
    state: &State,
    class: &mut JobClass,
    workers: impl Iterator<Item = WorkerId>,
    reason: &'static str,
) {
    let mut avoided = Avoided::from_iter(
        workers.filter_map(|id| Some((state.workers.get(&id)?.name.clone(), reason))),
    );
    if avoided.is_empty() {
        return;
    }
    avoided.extend(class.avoided.clone());
    let mut trial = JobClass { avoided, ..class.clone() };
    trial
        .excluded
        .extend(state.workers.values().filter(|it| !it.is_ready()).map(|it| it.name.clone()));
    if infeasible_class(state, &trial).is_none() {
        class.avoided = trial.avoided;
    }
}

/// Returns the workers that are blamed for [quick failures](crate::model::Streaks), each with a running job that avoids it.
pub fn failing_workers(state: &State, now: Timestamp) -> BTreeMap<WorkerName, JobId> {
    let running = state.workers.keys().flat_map(|id| state.attempts_on(*id));
    let mut found = BTreeMap::new();
    for id in running.map(|it| it.task.job).into_set() {
        let is_affected = |job: &&Job| !paused_workers(state, id, job, now).is_empty();
        let Some(job) = state.jobs.get(&id).filter(is_affected) else { continue };
        let (avoided, _) = restrictions(state, id, job, now);
        found.extend(avoided.into_iter().filter(|it| it.1 == FAILS_QUICKLY).map(|it| (it.0, id)));
    }
    found
}

/// Whether `code`, which a worker could not run in `slice`, would move the job to other GPUs if it were added to its findings.
pub fn has_other_gpus(state: &State, job: &Job, slice: &Slice, code: &CudaCode) -> bool {
    let is_excluded = state.workers.get(&slice.worker).is_some_and(|worker| {
        slice.gpus.iter().filter_map(|it| worker.gpu(&it.gpu)).any(|it| !can_run(code, worker, it))
    });
    let mut class = class_without(state, job, BTreeSet::new());
    class.gpus.cuda_code.insert(code.clone());
    is_excluded
        && code.is_valid()
        && class.gpus.cuda_code.len() <= MAX_CUDA_CODE
        && infeasible_class(state, &class).is_none()
}

/// Whether the job avoids workers that it does not prefer.
pub(super) fn follows_preference(state: &State, id: JobId, job: &Job, now: Timestamp) -> bool {
    restrictions(state, id, job, now)
        .0
        .values()
        .any(|reason| [NOT_PREFERRED, LACKS_DATA, LACKS_DIRECTORY].contains(reason))
}

/// Returns the [preferred workers](Job::preferred) of a new job: the suitable ones that lack the least. Returns none if all
/// suitable workers in `missing` are alike.
pub fn preferred_workers(
    state: &State,
    user: &UserName,
    spec: &JobSpec,
    missing: &BTreeMap<WorkerId, MissingPaths>,
) -> IndexSet {
    let class = JobClass::new(state, user, spec);
    let is_suitable =
        |id: &WorkerId| state.workers.get(id).is_some_and(|it| class.could_take_part(it));
    let suitable = Vec::from_iter(missing.iter().filter(|(id, _)| is_suitable(id)));
    let least = suitable.iter().map(|(_, it)| **it).min();
    let best = Vec::from_iter(suitable.iter().filter(|(_, it)| Some(**it) == least));
    if best.len() == suitable.len() {
        return IndexSet::new();
    }
    best.into_iter().filter_map(|(id, _)| u32::try_from(id.0).ok()).collect()
}

/// Returns the class of a job that avoids only `refusers`, the workers without its directory, and the GPUs that its packages cannot use.
fn class_without(state: &State, job: &Job, refusers: BTreeSet<WorkerName>) -> JobClass {
    let cuda_code = job.findings.as_ref().map(|it| it.cuda_code.clone()).unwrap_or_default();
    let mut avoided = refusers.into_iter().map(|name| (name, REFUSED)).into_map();
    if job.directory_workers().is_some() {
        let others = state.workers.iter().filter(|(id, _)| job.lacks_directory_on(**id));
        avoided.extend(others.map(|(_, it)| (it.name.clone(), LACKS_DIRECTORY)));
    }
    JobClass {
        avoided,
        gpus: GpuFilter { cuda_code, small: None },
        ..JobClass::new(state, &job.user, &job.spec)
    }
}

/// Whether [`restrictions`] depends on the workers' free resources, besides their settings.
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
        let class = class_without(state, job, BTreeSet::new());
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
    job.refusals.iter().flat_map(|it| it.0.keys().cloned()).into_set()
}

/// Whether the job could run without `refusers`. Drained and unreachable workers count only for a job that may be viable, so that a
/// mistyped command does not wait for them.
fn has_alternative(state: &State, id: JobId, job: &Job, refusers: &BTreeSet<WorkerName>) -> bool {
    let mut avoided = refusers.clone();
    if !may_be_viable(state, id, job, refusers) {
        avoided
            .extend(state.workers.values().filter(|it| !it.is_ready()).map(|it| it.name.clone()));
    }
    infeasible_class(state, &class_without(state, job, avoided)).is_none()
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
    let class = &class_without(state, job, refusers.clone());
    let view = View::default();
    let free = state.workers.iter().filter(|(id, worker)| {
        let host = Capacity::new(state, &view, **id).zip(eligible_gpus(class, worker));
        worker.is_ready() && host.is_some_and(|(it, gpus)| it.fits(&class.request, gpus))
    });
    free.take(class.nodes()).count() == class.nodes()
}
