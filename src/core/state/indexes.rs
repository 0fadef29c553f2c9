//! In-memory indexes over jobs, tasks and workers. Every write of a record updates them, and tests compare them with indexes
//! rebuilt from scratch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use uuid::Uuid;

use crate::model::{
    AttemptId, Bytes, Capabilities, Collect as _, GpuUuid, IdempotencyKey, Job, JobId, MilliCpus,
    Slice, Task, TaskId, TaskStatus, Timestamp, UserName, Worker, WorkerId, WorkerName,
};
use crate::state::{JobMap, KeyUse, Table};

/// Each time that its command and environment have this many bytes, a job counts once more towards its user's limit.
const BYTES_PER_JOB: usize = 10 << 10;

/// The allocated resources of one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Used {
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: BTreeMap<GpuUuid, GpuUse>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GpuUse {
    pub exclusive: u32,
    pub shares: u32,
    pub shared: Bytes,
}

/// The unallocated resources of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Free {
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// Unallocated VRAM per GPU. Exclusive use of a GPU requires all its VRAM.
    pub gpus: BTreeMap<GpuUuid, Bytes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Indexes {
    pub used: BTreeMap<WorkerId, Used>,
    /// Active attempts on each worker, including those that are queued there and hold no resources yet.
    pub on_worker: BTreeMap<WorkerId, BTreeSet<AttemptId>>,
    /// Attempts that are queued on each worker in advance (prefetched), in start order.
    pub prefetched: BTreeMap<WorkerId, BTreeSet<(Timestamp, AttemptId)>>,
    /// Workers by their unique name.
    pub names: BTreeMap<WorkerName, WorkerId>,
    pub uuids: BTreeMap<Uuid, WorkerId>,
    /// For each GPU, the workers that have registered it, including unreachable ones. Used to reject a worker that claims another
    /// worker's GPU.
    pub gpu_hosts: BTreeMap<GpuUuid, BTreeSet<WorkerId>>,
    /// For each size of VRAM, the workers that have such a GPU.
    pub gpu_sizes: BTreeMap<Bytes, BTreeSet<WorkerId>>,
    pub owned_workers: BTreeMap<UserName, BTreeSet<WorkerId>>,
    /// The workers with [`Capabilities::LAYERS`].
    pub layer_workers: BTreeSet<WorkerId>,
    /// Active attempts that are being stopped.
    pub stopping: BTreeSet<AttemptId>,
    /// Active attempts that have a lender, and have not begun their command.
    pub early_borrowers: BTreeSet<AttemptId>,
    /// Number of active tasks per job.
    pub active: BTreeMap<JobId, u32>,
    /// Tasks that were placed before and are waiting to run again.
    pub requeued: BTreeSet<TaskId>,
    /// Jobs with at least one task that waits to be started.
    pub pending: JobMap<()>,
    pub dependents: BTreeMap<JobId, BTreeSet<JobId>>,
    /// Unsatisfied dependency conditions, as tuples of awaited job, awaited task index (if any) and waiting job.
    pub waiters: BTreeSet<(JobId, Option<u32>, JobId)>,
    /// Jobs whose dependencies must be checked again before the state machine finishes applying the current command. The set is
    /// empty between commands.
    pub marked: BTreeSet<JobId>,
    /// Unfinished preemptible jobs.
    pub preemptible: BTreeSet<JobId>,
    /// Started jobs whose owners asked to be warned near the time limit, and have not been warned yet.
    pub time_limit_watched: BTreeSet<JobId>,
    /// Total size of the uploaded files of unfinished jobs.
    pub files: Bytes,
    /// Finished jobs whose records still hold their uploaded files for a possible requeue, earliest finish first.
    pub kept_files: BTreeSet<(Timestamp, JobId)>,
    /// Total size of the uploaded files that the records of finished jobs still hold.
    pub kept_files_size: Bytes,
    /// For each job, the unfinished jobs that take its artifacts as input.
    pub consumers: BTreeMap<JobId, BTreeSet<JobId>>,
    /// Unfinished jobs that wait until output files are stored.
    pub awaiting_output: BTreeSet<JobId>,
    /// Unfinished jobs that wait for the workers that have their datasets, each with the end of that wait.
    pub data_waits: BTreeSet<(Timestamp, JobId)>,
    /// Unfinished jobs by service name.
    pub services: BTreeMap<String, BTreeSet<JobId>>,
    /// The number of each user's unfinished jobs, weighted by [`BYTES_PER_JOB`].
    pub unfinished: BTreeMap<UserName, u64>,
    /// Finished jobs still in memory, oldest end first.
    pub finished: BTreeSet<(Timestamp, JobId)>,
    /// Idempotency keys, sorted by creation time and then by key.
    pub key_ages: VecDeque<(Timestamp, IdempotencyKey)>,
}

impl Indexes {
    pub fn build(
        workers: &Table<WorkerId, Worker>,
        jobs: &Table<JobId, Job>,
        tasks: &Table<TaskId, Task>,
        keys: &Table<IdempotencyKey, KeyUse, KeyUse>,
    ) -> Indexes {
        let mut indexes = Indexes::default();
        for (id, worker) in workers.iter() {
            indexes.add_worker(*id, worker);
        }
        for (id, task) in tasks.iter() {
            indexes.add_task(*id, task);
        }
        for (id, job) in jobs.iter() {
            if !job.queued.is_empty() {
                indexes.pending.insert(*id, ());
            }
            indexes.add_job(*id, job);
        }
        let mut ages: Vec<_> = keys.iter().map(|(key, usage)| (usage.at, key.clone())).collect();
        ages.sort_unstable();
        indexes.key_ages = ages.into();
        for task in &indexes.requeued {
            indexes.pending.insert(task.job, ());
        }
        indexes
    }

    pub fn add_worker(&mut self, id: WorkerId, worker: &Worker) {
        self.names.insert(worker.name.clone(), id);
        self.uuids.insert(worker.uuid, id);
        toggle(&mut self.layer_workers, id, worker.capabilities.contains(Capabilities::LAYERS));
        if let Some(owner) = worker.tenancy.owner() {
            toggle_in(&mut self.owned_workers, owner.clone(), id, true);
        }
        for gpu in &worker.gpus {
            self.gpu_hosts.entry(gpu.uuid.clone()).or_default().insert(id);
            self.gpu_sizes.entry(gpu.memory).or_default().insert(id);
        }
    }

    pub fn remove_worker(&mut self, id: WorkerId, worker: &Worker) {
        self.names.remove(&worker.name);
        self.uuids.remove(&worker.uuid);
        self.layer_workers.remove(&id);
        if let Some(owner) = worker.tenancy.owner() {
            toggle_in(&mut self.owned_workers, owner.clone(), id, false);
        }
        for gpu in &worker.gpus {
            toggle_in(&mut self.gpu_hosts, gpu.uuid.clone(), id, false);
            toggle_in(&mut self.gpu_sizes, gpu.memory, id, false);
        }
    }

    pub fn add_task(&mut self, id: TaskId, task: &Task) {
        self.update_task(id, task, true);
    }

    pub fn remove_task(&mut self, id: TaskId, task: &Task) {
        self.update_task(id, task, false);
    }

    fn update_task(&mut self, id: TaskId, task: &Task, add: bool) {
        let attempt = match &task.status {
            TaskStatus::Queued { .. } => return toggle(&mut self.requeued, id, add),
            TaskStatus::Ended { .. } => return,
            TaskStatus::Active(attempt) => attempt,
        };
        let attempt_id = AttemptId { task: id, number: attempt.number };
        count(&mut self.active, id.job, add);
        if attempt.stop.is_some() {
            toggle(&mut self.stopping, attempt_id, add);
        } else if attempt.lender.is_some() && attempt.is_before_command() {
            toggle(&mut self.early_borrowers, attempt_id, add);
        }
        for part in attempt.parts.iter().filter(|part| part.is_live()) {
            let worker = part.slice.worker;
            toggle_in(&mut self.on_worker, worker, attempt_id, add);
            if attempt.prefetched {
                toggle_in(&mut self.prefetched, worker, (attempt.placed_at, attempt_id), add);
            } else if part.is_allocated() {
                self.update_used(&part.slice, add);
            }
        }
    }

    fn update_used(&mut self, slice: &Slice, add: bool) {
        let used = self.used.entry(slice.worker).or_default();
        used.update(slice, add);
        if *used == Used::default() {
            self.used.remove(&slice.worker);
        }
    }

    /// Adds a job to all in-memory indexes except the index of jobs with waiting tasks. The caller must update that one, because it
    /// also depends on the job's task records.
    pub fn add_job(&mut self, id: JobId, job: &Job) {
        self.files += upload_size(job);
        self.update_kept_files(id, job, true);
        self.update_remote(id, job, true);
        self.update_unfinished(job, true);
        self.update_waiters(id, job, true);
        if job.unwarned_time_limit().is_some() {
            self.time_limit_watched.insert(id);
        }
        for on in job.waits_for.keys() {
            self.dependents.entry(*on).or_default().insert(id);
        }
        if let Some(at) = job.finished_at {
            self.finished.insert((at, id));
        } else if job.spec.preemptible {
            self.preemptible.insert(id);
        }
    }

    fn update_unfinished(&mut self, job: &Job, add: bool) {
        if job.is_finished() {
            return;
        }
        let texts = job.spec.env.iter().flat_map(|(name, value)| [name, value]);
        let bytes: usize = texts.chain(&job.spec.command).map(String::len).sum();
        let weight = 1 + (bytes / BYTES_PER_JOB) as u64;
        let total = self.unfinished.entry(job.user.clone()).or_default();
        *total = if add { *total + weight } else { *total - weight };
        if *total == 0 {
            self.unfinished.remove(&job.user);
        }
    }

    fn update_kept_files(&mut self, id: JobId, job: &Job, add: bool) {
        let files = job.spec.files.as_ref().filter(|files| files.packed.is_some());
        let Some((files, at)) = files.zip(job.finished_at) else { return };
        toggle(&mut self.kept_files, (at, id), add);
        let total = self.kept_files_size;
        self.kept_files_size = if add { total + files.size } else { total - files.size };
    }

    fn update_waiters(&mut self, id: JobId, job: &Job, add: bool) {
        for (condition, blocker) in job.blockers.iter().flat_map(|it| it.iter()) {
            toggle(&mut self.waiters, (blocker.job, condition.index(), id), add);
        }
    }

    fn update_remote(&mut self, id: JobId, job: &Job, add: bool) {
        if job.fallback.is_some() && !job.is_finished() {
            toggle(&mut self.data_waits, (job.submitted_at + job.data_wait(), id), add);
        }
        let Some(remote) = job.spec.remote.as_ref().filter(|_| !job.is_finished()) else { return };
        for input in &remote.inputs {
            toggle_in(&mut self.consumers, input.job, id, add);
        }
        if job.awaited_output().is_some() {
            toggle(&mut self.awaiting_output, id, add);
            // A job that has copied snapshots can do without the original's data.
            let resume = remote.resume.filter(|_| !remote.checkpoint_sync || job.awaits_end());
            resume.inspect(|it| toggle_in(&mut self.consumers, it.job, id, add));
        }
        if let Some(service) = &remote.service {
            toggle_in(&mut self.services, service.name.clone(), id, add);
        }
    }

    /// Records when an idempotency key was created, so that keys can expire oldest first. A new key belongs near the end of the
    /// sorted list, where insertion is cheap.
    pub fn add_key(&mut self, at: Timestamp, key: IdempotencyKey) {
        let aged = (at, key);
        let index = self.key_ages.partition_point(|other| *other < aged);
        self.key_ages.insert(index, aged);
    }

    pub fn remove_job(&mut self, id: JobId, job: &Job) {
        self.files = self.files - upload_size(job);
        self.update_kept_files(id, job, false);
        self.update_remote(id, job, false);
        self.update_unfinished(job, false);
        self.update_waiters(id, job, false);
        self.time_limit_watched.remove(&id);
        self.pending.remove(id);
        self.preemptible.remove(&id);
        for on in job.waits_for.keys() {
            toggle_in(&mut self.dependents, *on, id, false);
        }
        if let Some(at) = job.finished_at {
            self.finished.remove(&(at, id));
        }
    }
}

fn upload_size(job: &Job) -> Bytes {
    let files = job.spec.files.as_ref().filter(|_| !job.is_finished());
    files.map_or(Bytes(0), |files| files.size)
}

impl Used {
    pub fn add(&mut self, slice: &Slice) {
        self.update(slice, true);
    }

    fn update(&mut self, slice: &Slice, add: bool) {
        if add {
            self.cpus += slice.cpus;
            self.memory += slice.memory;
        } else {
            self.cpus = self.cpus - slice.cpus;
            self.memory = self.memory - slice.memory;
        }
        for grant in &slice.gpus {
            let usage = self.gpus.entry(grant.gpu.clone()).or_default();
            match (grant.share, add) {
                (None, true) => usage.exclusive += 1,
                (None, false) => usage.exclusive -= 1,
                (Some(share), true) => {
                    usage.shares += 1;
                    usage.shared += share;
                }
                (Some(share), false) => {
                    usage.shares -= 1;
                    usage.shared = usage.shared - share;
                }
            }
            if *usage == GpuUse::default() {
                self.gpus.remove(&grant.gpu);
            }
        }
    }

    /// Returns the free resources of `worker`: its capacity minus these allocations. Unhealthy GPUs are omitted.
    pub fn free_on(&self, worker: &Worker) -> Free {
        let left = |uuid: &GpuUuid, total: Bytes| match self.gpus.get(uuid) {
            None => total,
            Some(usage) if usage.exclusive > 0 => Bytes(0),
            Some(usage) => total - usage.shared,
        };
        Free {
            cpus: worker.cpus - self.cpus,
            memory: worker.memory - self.memory,
            gpus: worker
                .gpus
                .iter()
                .filter(|gpu| gpu.is_healthy())
                .map(|gpu| (gpu.uuid.clone(), left(&gpu.uuid, gpu.memory)))
                .into_map(),
        }
    }
}

impl Free {
    /// Whether the CPUs, memory and GPUs that an attempt needs on a worker fit into these free resources.
    pub fn has_room_for(&self, slice: &Slice, worker: &Worker) -> bool {
        let mut left = self.gpus.clone();
        slice.cpus <= self.cpus
            && slice.memory <= self.memory
            && slice.gpus.iter().all(|grant| {
                let Some(gpu) = worker.gpu(&grant.gpu) else { return false };
                let Some(free) = left.get_mut(&grant.gpu) else { return false };
                let fits = match grant.share {
                    None => *free == gpu.memory && gpu.memory > Bytes(0),
                    // A zero-sized share would leave the GPU looking unallocated.
                    Some(share) => share > Bytes(0) && share <= *free,
                };
                *free = grant.share.map_or(Bytes(0), |share| *free - share);
                fits
            })
    }

    /// Subtracts an attempt's allocation from the worker's free resources.
    pub fn take(&mut self, slice: &Slice) {
        self.cpus = self.cpus - slice.cpus;
        self.memory = self.memory - slice.memory;
        for grant in &slice.gpus {
            if let Some(free) = self.gpus.get_mut(&grant.gpu) {
                *free = grant.share.map_or(Bytes(0), |share| *free - share);
            }
        }
    }
}

pub(super) fn toggle<T: Ord>(set: &mut BTreeSet<T>, item: T, add: bool) {
    if add {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

fn toggle_in<K: Ord + Clone, T: Ord>(
    sets: &mut BTreeMap<K, BTreeSet<T>>,
    key: K,
    item: T,
    add: bool,
) {
    let set = sets.entry(key.clone()).or_default();
    toggle(set, item, add);
    if set.is_empty() {
        sets.remove(&key);
    }
}

pub(super) fn count<K: Ord + Copy>(counts: &mut BTreeMap<K, u32>, key: K, add: bool) {
    let counter = counts.entry(key).or_default();
    *counter = if add { *counter + 1 } else { *counter - 1 };
    if *counter == 0 {
        counts.remove(&key);
    }
}
