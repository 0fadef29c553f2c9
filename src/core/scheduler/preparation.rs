//! Decides the [preparations](AttemptId::is_preparation) of each worker.

use std::{collections::BTreeMap, sync::Arc};

use super::class::JobClass;
use crate::{
    model::{
        Assignment, AttemptId, Backend, BlobKind, Bytes, Container, DatasetSource, DatasetUse,
        IdleGpuRule, InputTree, Job, JobId, JobSpec, MilliCpus, Millis, Slice, TaskId, Timestamp,
        Worker, WorkerId,
        submit_context::{RELAYED_STREAMS, RESOLVED_AT_START, SUBMIT_DIR},
    },
    state::State,
};

/// The preparations of each worker, in the order in which they run.
pub type Preparations = BTreeMap<WorkerId, Vec<Assignment>>;

/// Maximum number of a worker's preparations for the current forecast, and again for earlier ones.
const MAX_PER_WORKER: usize = 8;
const MAX_TREES: usize = 32;
/// A preparation's programs get the worker's unallocated memory up to the maximum. With less than the minimum, they do not run.
const MIN_MEMORY: Bytes = Bytes::from_mib(256);
const MAX_MEMORY: Bytes = Bytes::from_gib(4);
/// How long before its begin time a job may be prepared.
const MAX_LEAD: Millis = Millis::from_hours(1);

/// Whether the GPUs of this job could have to wait for data.
pub fn is_useful(spec: &JobSpec) -> bool {
    spec.request.gpus.count > 0 && spec.has_lead_time()
}

/// Returns the job if the worker may read its data in advance, because it has one of its tasks or could be given one.
pub fn permitted(state: &State, id: JobId, worker: WorkerId) -> Option<&Job> {
    let (job, row) = (state.jobs.get(&id)?, state.workers.get(&worker)?);
    let waits =
        job.hold.is_none() && (!job.queued.is_empty() || state.requeued_of(id).next().is_some());
    let may_get =
        || waits && row.is_ready() && JobClass::new(state, &job.user, &job.spec).admits(row);
    (is_useful(&job.spec) && (has_task(state, id, worker) || may_get())).then_some(job)
}

/// Returns the preparations for the forecast `next`. Those of `old` stay while they are [`permitted`], so that neither a changed
/// forecast nor the job's start discards unfinished work. New ones are numbered from `serial` on.
pub fn update(
    state: &State,
    old: &Preparations,
    next: &BTreeMap<WorkerId, Vec<TaskId>>,
    now: Timestamp,
    serial: &mut u32,
) -> Preparations {
    let mut all = Preparations::new();
    for (id, worker) in state.workers.iter() {
        let is_valid = |it: &&Assignment| {
            it.slice.epoch == worker.epoch && permitted(state, it.attempt.task.job, *id).is_some()
        };
        let old = Vec::from_iter(old.get(id).into_iter().flatten().filter(is_valid));
        let mut list: Vec<Assignment> = Vec::new();
        for task in next.get(id).into_iter().flatten().take(MAX_PER_WORKER) {
            *serial = serial.wrapping_add(1);
            let Some(new) = assignment(state, *task, (*id, worker), now, *serial) else { continue };
            if !list.iter().any(|it| is_same(it, &new)) {
                list.push(old.iter().copied().find(|it| is_same(it, &new)).cloned().unwrap_or(new));
            }
        }
        let earlier = old.into_iter().filter(|old| !list.iter().any(|it| is_same(it, old)));
        list.extend(Vec::from_iter(earlier.take(MAX_PER_WORKER).cloned()));
        all.extend((!list.is_empty()).then_some((*id, list)));
    }
    all
}

fn is_same(a: &Assignment, b: &Assignment) -> bool {
    (a.attempt.task, &a.spec, &a.read_ahead) == (b.attempt.task, &b.spec, &b.read_ahead)
}

fn has_task(state: &State, job: JobId, worker: WorkerId) -> bool {
    state.attempts_on(worker).any(|it| it.task.job == job)
}

fn assignment(
    state: &State,
    task: TaskId,
    (id, worker): (WorkerId, &Worker),
    now: Timestamp,
    serial: u32,
) -> Option<Assignment> {
    let job = permitted(state, task.job, id).filter(|it| it.spec.begin <= Some(now + MAX_LEAD))?;
    let memory = state.free(id)?.memory.min(MAX_MEMORY);
    let tree = |tree, path| InputTree { job: task.job, tree, path, directory: String::new() };
    // The checkpoint of a running task is about to be replaced.
    let waits = state.tasks.get(&task).is_none_or(|it| it.attempt().is_none());
    let checkpoints = state.task_blobs(task, BlobKind::Checkpoint).filter(|_| waits);
    let mut read_ahead = Vec::from_iter(checkpoints.map(|(_, it)| tree(it.tree, None)));
    let mut spec = JobSpec::default();
    if !has_task(state, task.job, id) {
        // A dataset's command may read what the job's dependencies write, and they may publish its packages or its image.
        spec = reduce(&job.spec, memory >= MIN_MEMORY && state.is_eligible(job, now));
        for input in &job.spec.remote().inputs {
            let blobs = state.latest_blobs(input.job, input.task, BlobKind::Artifacts);
            read_ahead.extend(
                blobs.iter().take(MAX_TREES).map(|(_, it)| tree(it.tree, input.path.clone())),
            );
        }
    }
    read_ahead.truncate(MAX_TREES);
    (spec != JobSpec::default() || !read_ahead.is_empty()).then(|| Assignment {
        attempt: AttemptId::preparation(task.job, serial),
        slice: Slice {
            worker: id,
            epoch: worker.epoch,
            cpus: MilliCpus::from_cores(1).min(worker.cpus),
            memory,
            gpus: Vec::new(),
            first_rank: 0,
            ranks: 1,
        },
        spec: Arc::new(JobSpec { command: vec![String::from("/bin/true")], ..spec }),
        lost_after: worker.default_lost_after(),
        run_lease: None,
        stop: None,
        prefetched: false,
        is_coordinated: false,
        common: None,
        needed_room: None,
        node: 0,
        nodes: 1,
        world_size: 1,
        master: None,
        begun: false,
        user: Some(job.user.clone()),
        idle_gpus: IdleGpuRule::default(),
        node_list: Vec::new(),
        read_ahead,
    })
}

/// Returns only the settings that fill caches. The stored datasets come first, in their order.
fn reduce(full: &JobSpec, may_run_programs: bool) -> JobSpec {
    let mut spec = JobSpec::default();
    if let files @ Some(_) = full.remote().files {
        let remote = spec.remote_mut();
        (remote.files, remote.file_times) = (files, full.remote().file_times);
    }
    let has_command = |it: &&DatasetUse| {
        it.resolved.as_ref().is_some_and(|it| matches!(it.source, DatasetSource::Command(_)))
    };
    let filled = full.project().datasets.iter().filter(|it| may_run_programs && has_command(it));
    for used in stored_datasets(full).chain(filled) {
        spec.project_mut().datasets.push(DatasetUse { dir: None, ..used.clone() });
    }
    // Secrets may choose the package index or the registry's account, and a preparation gets none.
    if !may_run_programs || !full.remote().secrets.is_empty() {
        return spec;
    }
    if let Some(container) = full.container.as_deref().filter(|_| full.uses_container()) {
        spec.backend = Backend::Docker;
        spec.container = Some(Box::new(Container {
            image: container.image.clone(),
            pull: container.pull,
            ..Container::default()
        }));
    } else if full.project().environment.is_some() && full.has_files() && full.working_dir.is_none()
    {
        spec.files.clone_from(&full.files);
        spec.project_mut().environment.clone_from(&full.project().environment);
    } else {
        return spec;
    }
    spec.env.clone_from(&full.env);
    spec.take_origin();
    spec.env.retain(|name, _| {
        ![SUBMIT_DIR, RELAYED_STREAMS].contains(&name.as_str())
            && !RESOLVED_AT_START.contains(&name.as_str())
    });
    spec
}

/// Returns the job's datasets that are in the blob store. A preparation refers to them by their position here.
pub fn stored_datasets(spec: &JobSpec) -> impl Iterator<Item = &DatasetUse> {
    spec.project()
        .datasets
        .iter()
        .filter(|it| it.resolved.as_ref().is_some_and(|it| it.tree().is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{BlobHash, TreeRef};

    /// Otherwise the job's start would ask for the times behind the upload of the job before it.
    #[test]
    fn the_times_of_an_upload_are_fetched_with_it() {
        let tree = |name: &[u8]| Some(TreeRef { root: BlobHash::of(name), size: Bytes(1) });
        let mut spec = JobSpec::default();
        (spec.remote_mut().files, spec.remote_mut().file_times) = (tree(b"files"), tree(b"times"));
        assert_eq!(reduce(&spec, false).remote, spec.remote);
    }
}
