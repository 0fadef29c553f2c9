//! Job classes. Jobs with the same resource request and constraints share their cached placement results.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    ops::Deref,
};

use crate::model::{
    Backend, Bytes, Capabilities, CudaVersion, Gpu, JobSpec, Layout, NodeRequirements, Request,
    Tenancy, UserName, Worker, WorkerId, WorkerName, is_default,
};
use crate::{
    scheduler::{gpu_choice::GpuFilter, lending::Borrowing},
    state::State,
};

/// Name of the label that dedicates a worker to certain jobs, like a Kubernetes taint. A worker labelled `taint=x` accepts only
/// jobs labelled `taint=x`. Those jobs may also run on untainted workers.
const TAINT: &str = "taint";
/// Name of the label with which a job selects a worker by name. Every worker matches `worker=NAME` without configuring it.
const WORKER: &str = "worker";
/// Label that groups the workers that can connect to each other.
pub(super) const NETWORK: &str = "network";
/// Label that groups nearby workers, such as those on one switch.
pub(super) const RACK: &str = "rack";

/// The workers that a job does not use while others are suitable, each with the reason that `drigs explain` shows.
pub(super) type Avoided = BTreeMap<WorkerName, &'static str>;

/// A job's resource request and placement constraints. All tasks of one class fit on the same workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JobClass {
    pub request: NodeRequest,
    pub layout: Layout,
    pub backend: Backend,
    /// Whether the job is a distributed job whose ranks run in containers.
    pub containerized: bool,
    pub labels: BTreeMap<String, String>,
    /// The features and programs that the worker must have.
    pub capabilities: Capabilities,
    /// Names of the workers that the job's queue may use. Empty means all workers.
    pub queue_workers: BTreeSet<WorkerName>,
    /// Names of the workers that the job excludes.
    pub excluded: BTreeSet<WorkerName>,
    pub avoided: Avoided,
    pub gpus: GpuFilter,
    /// The workers and worker features that the job requires.
    pub requirements: NodeRequirements,
    pub min_cuda: Option<CudaVersion>,
    pub borrowing: Borrowing,
    /// The job's owner. A cached class has one only if that user owns a worker, or some worker is [full for](super::View::full_for) them.
    pub user: Option<UserName>,
}

/// The resources that a job needs on one worker: at least those of a [`Request`], and possibly all that the worker has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeRequest {
    pub minimum: Request,
    /// Whether the job takes all of the worker's CPUs.
    pub exclusive: bool,
    pub all_memory: bool,
}

impl Deref for NodeRequest {
    type Target = Request;

    fn deref(&self) -> &Request {
        &self.minimum
    }
}

/// Hash that identifies a job class. Never stored or sent to another process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClassId(u64);

impl ClassId {
    pub fn new(state: &State, spec: &JobSpec, avoided: &Avoided, gpus: &GpuFilter) -> Self {
        let mut hasher = DefaultHasher::new();
        (&spec.request, spec.layout, spec.backend, containerized(spec), &spec.labels)
            .hash(&mut hasher);
        let capabilities = needed_capabilities(state, spec);
        if capabilities != Capabilities::NONE {
            capabilities.hash(&mut hasher);
        }
        let names = [&state.queue_limits(&spec.queue).workers, &spec.constraints().exclude];
        if names.iter().any(|names| !names.is_empty()) {
            names.hash(&mut hasher);
        }
        if !is_default(&spec.batch().nodes) {
            spec.batch().nodes.hash(&mut hasher);
        }
        if let Some(version) = spec.required_cuda() {
            version.hash(&mut hasher);
        }
        if !avoided.is_empty() {
            avoided.hash(&mut hasher);
        }
        if !is_default(gpus) {
            gpus.hash(&mut hasher);
        }
        Borrowing::new(spec).hash(&mut hasher);
        ClassId(hasher.finish())
    }

    /// Returns this job class id plus one. Ids are hashes, so two different classes can collide; the second class then tries the
    /// next id.
    pub fn next(self) -> Self {
        ClassId(self.0.wrapping_add(1))
    }
}

impl JobClass {
    /// Returns a class that avoids no worker. For a submitted job, use [`job_class`](super::avoidance::job_class).
    pub fn new(state: &State, user: &UserName, spec: &JobSpec) -> Self {
        let requirements = spec.batch().nodes.clone();
        let NodeRequirements { exclusive, all_memory, .. } = requirements;
        JobClass {
            request: NodeRequest { minimum: spec.request.clone(), exclusive, all_memory },
            requirements,
            layout: spec.layout,
            backend: spec.backend,
            containerized: containerized(spec),
            labels: spec.labels.clone(),
            capabilities: needed_capabilities(state, spec),
            queue_workers: state.queue_limits(&spec.queue).workers.clone(),
            excluded: spec.constraints().exclude.clone(),
            avoided: Avoided::new(),
            gpus: GpuFilter::default(),
            min_cuda: spec.required_cuda(),
            borrowing: Borrowing::new(spec),
            user: Some(user.clone()),
        }
    }

    pub fn matches(&self, state: &State, spec: &JobSpec, avoided: &Avoided) -> bool {
        self.request.minimum == spec.request
            && self.avoided == *avoided
            && self.requirements == spec.batch().nodes
            && self.layout == spec.layout
            && self.borrowing == Borrowing::new(spec)
            && self.min_cuda == spec.required_cuda()
            && (self.backend, self.containerized) == (spec.backend, containerized(spec))
            && self.labels == spec.labels
            && self.capabilities == needed_capabilities(state, spec)
            && self.queue_workers == state.queue_limits(&spec.queue).workers
            && self.excluded == spec.constraints().exclude
    }

    pub fn is_cleanup(&self) -> bool {
        self.labels.contains_key(JobSpec::CLEANUP_LABEL)
    }

    /// Returns the minimum number of workers that one task runs on at once.
    pub fn nodes(&self) -> usize {
        match self.layout {
            Layout::Single | Layout::Anywhere => 1,
            Layout::Nodes(nodes) => nodes.max(1) as usize,
        }
    }

    /// Returns the number of GPUs that one attempt needs across all its nodes.
    pub fn total_gpus(&self) -> u64 {
        u64::from(self.request.gpus.count) * self.nodes() as u64
    }

    /// Whether the worker's name, version, backends, labels and taint allow jobs of this class, regardless of free resources.
    pub fn admits(&self, worker: &Worker) -> bool {
        worker.offered().contains(self.capabilities) && self.admits_if_upgraded(worker)
    }

    /// Whether the worker's name, backends, labels and taint allow jobs of this class, regardless of its version.
    pub fn admits_if_upgraded(&self, worker: &Worker) -> bool {
        self.missing_backend(worker).is_none()
            && self.missing_label(worker).is_none()
            && self.taint(worker).is_none()
            && self.exclusion(worker).is_none()
            && self.requirements.has_features(&worker.labels)
            && self.unmet_cuda(worker).is_none()
    }

    /// Whether the worker could be one of a task's workers. With `--nodes any`, it may contribute a single GPU.
    pub fn could_take_part(&self, worker: &Worker) -> bool {
        match self.layout {
            Layout::Anywhere => self.admits(worker) && self.matching_gpus(worker).count() > 0,
            Layout::Single | Layout::Nodes(_) => self.could_run_on(worker),
        }
    }

    /// Returns the CUDA version that the job needs, if the worker's driver is older or unknown.
    pub fn unmet_cuda(&self, worker: &Worker) -> Option<CudaVersion> {
        self.min_cuda.filter(|min| CudaVersion::of_worker(&worker.labels) < Some(*min))
    }

    /// Returns the reason why a personal worker does not take the job, if it does not.
    pub fn personal(&self, worker: &Worker) -> Option<&'static str> {
        match &worker.tenancy {
            Tenancy::Shared => None,
            Tenancy::Owned(owner) if self.user.as_ref() == Some(owner) => None,
            Tenancy::Owned(_) => {
                Some("personal, and takes only the jobs of its owner, whom `drigs workers` shows")
            }
            Tenancy::Unclaimed => Some(Tenancy::UNCLAIMED),
        }
    }

    /// Returns the reason why the worker's owner, or the job's queue, its list of required workers, its `--exclude` or its [`Avoided`]
    /// list rules out the worker, if one does.
    pub fn exclusion(&self, worker: &Worker) -> Option<&'static str> {
        if let Some(reason) = self.personal(worker) {
            return Some(reason);
        }
        if !self.queue_workers.is_empty() && !self.queue_workers.contains(&worker.name) {
            return Some("excluded by the worker list of the job's queue");
        }
        if self.requirements.required.len() == self.nodes() && !self.requires(worker) {
            return Some("missing from the job's list of required nodes");
        }
        if let Some(reason) = self.avoided.get(&worker.name) {
            return Some(*reason);
        }
        self.excluded.contains(&worker.name).then_some("excluded by the job (--exclude)")
    }

    /// Whether the worker must be one of the job's nodes.
    pub fn requires(&self, worker: &Worker) -> bool {
        self.requirements.required.contains(&worker.name)
    }

    /// Sorts a list of candidate workers so that those that the job requires by name come first. The order is otherwise unchanged.
    /// Returns `None` if a required worker is missing from the list.
    pub fn required_first<T>(
        &self,
        state: &State,
        candidates: &mut [T],
        worker: impl Fn(&T) -> WorkerId,
    ) -> Option<()> {
        let Some(last) = self.requirements.required.len().checked_sub(1) else { return Some(()) };
        let is_required =
            |it: &T| state.workers.get(&worker(it)).is_some_and(|it| self.requires(it));
        candidates.sort_by_key(|it| !is_required(it));
        candidates.get(last).filter(|it| is_required(it)).map(drop)
    }

    pub fn missing_backend(&self, worker: &Worker) -> Option<Backend> {
        let containers = self.containerized.then_some(Backend::Docker);
        let needed = [Some(self.backend), containers].into_iter().flatten();
        // For a job that needs Apptainer, the missing capability is the more exact reason.
        let needs_apptainer = self.capabilities.contains(Capabilities::APPTAINER);
        let mut needed = needed.filter(|it| *it != Backend::Docker || !needs_apptainer);
        needed.find(|backend| !worker.backends.contains(backend))
    }

    pub fn missing_label(&self, worker: &Worker) -> Option<(&String, &String)> {
        let mut wanted = self.labels.iter().filter(|(key, _)| *key != TAINT);
        wanted.find(|(key, value)| {
            let is_name = [WORKER, JobSpec::CLEANUP_LABEL].contains(&key.as_str());
            let implicit = || is_name.then_some(worker.name.as_str());
            let actual = worker.labels.get(*key).map(String::as_str).or_else(implicit);
            actual != Some(value.as_str())
        })
    }

    /// Returns the worker's taint if the job does not tolerate it, that is, has no `taint` label with the same value.
    pub fn taint<'w>(&self, worker: &'w Worker) -> Option<&'w String> {
        worker.labels.get(TAINT).filter(|taint| self.labels.get(TAINT) != Some(*taint))
    }

    /// Whether one node of the job would fit on `worker` if the worker were idle and all its GPUs healthy.
    pub fn could_run_on(&self, worker: &Worker) -> bool {
        self.admits(worker) && self.is_large_enough(worker)
    }

    pub fn is_large_enough(&self, worker: &Worker) -> bool {
        self.request.cpus <= worker.cpus
            && self.request.memory_on(worker) <= worker.memory
            && self.matching_gpus(worker).count() >= self.request.gpus.count as usize
    }

    pub fn matching_gpus<'w>(&self, worker: &'w Worker) -> impl Iterator<Item = &'w Gpu> {
        worker.gpus.iter().filter(|gpu| self.suits(worker, gpu))
    }

    pub fn suits(&self, worker: &Worker, gpu: &Gpu) -> bool {
        self.request.gpus.suits(gpu)
            && !self.is_unwanted_slice(gpu)
            && self.gpus.admits(worker, gpu)
    }

    /// Says why the job passes over GPUs of the worker that match its request, as the end of a message.
    pub fn passed_over(&self, worker: &Worker) -> Option<&'static str> {
        let mut gpus = worker.gpus.iter().filter(|it| self.request.gpus.suits(it));
        let gpu = gpus.find(|it| !self.suits(worker, it))?;
        Some(match () {
            () if self.is_unwanted_slice(gpu) => {
                " (a job gets several MIG slices only if it names them, as in -G MIG:2)"
            }
            () if Some(gpu.memory) <= self.gpus.small => {
                " (a small GPU counts only if the job names a model or --gpu-mem)"
            }
            () if gpu.withheld_for().is_some() => " (a withheld GPU does not count)",
            () => " (a GPU counts only if the job's packages can use it and its driver)",
        })
    }

    /// NCCL does not support MIG, and a process usually sees only one slice.
    fn is_unwanted_slice(&self, gpu: &Gpu) -> bool {
        self.total_gpus() > 1 && gpu.is_mig_slice() && !self.request.gpus.names_slice(gpu)
    }
}

/// Returns how much of a worker's memory also serves as VRAM: all of it with unified memory, and otherwise none. A request's VRAM
/// counts as memory up to this amount, because it may name a GPU's advertised size, which is larger.
pub(super) fn unified_memory(worker: &Worker) -> Bytes {
    if worker.has_unified_memory() { worker.memory } else { Bytes(0) }
}

/// Once a worker writes layers, the jobs that could be given such a worker's snapshots or results need one that reads them.
fn needed_capabilities(state: &State, spec: &JobSpec) -> Capabilities {
    let remote = spec.remote();
    let has_nodes = spec.nodes() > 1 || spec.layout == Layout::Anywhere;
    let reads_layers = remote.checkpoint_sync
        || remote.resume.is_some()
        || (has_nodes && !remote.artifacts.is_empty());
    let layers =
        if reads_layers && state.uses_layers() { Capabilities::LAYERS } else { Capabilities::NONE };
    spec.placement_capabilities() | layers
}

fn containerized(spec: &JobSpec) -> bool {
    spec.backend == Backend::Distributed && spec.container.is_some()
}

impl Request {
    /// Returns the VRAM that the request declares for each GPU, shared or whole. Zero if it declares none.
    pub(super) fn declared_vram(&self) -> Bytes {
        self.gpus.memory.filter(|_| self.gpus.count > 0).unwrap_or_default()
    }

    /// Returns how much of a worker's memory the request takes.
    pub(super) fn memory_on(&self, worker: &Worker) -> Bytes {
        self.memory + self.declared_vram().min(unified_memory(worker))
    }

    /// Returns the VRAM requested on each shared GPU, or `None` for exclusive use. A request that allows sharing but declares no
    /// VRAM gets whole GPUs.
    pub(super) fn gpu_share(&self) -> Option<Bytes> {
        self.gpus.memory.filter(|memory| self.gpus.sharing && *memory > Bytes(0))
    }
}
