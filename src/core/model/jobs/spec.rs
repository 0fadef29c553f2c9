//! Job specs. Defaults are filled in and the spec is validated before it enters the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::{
    Batch, Bytes, Capabilities, Collect as _, ComputeCapability, Constraints, CudaVersion,
    DependencyKind, Files, Gpu, IndexSet, JobId, MilliCpus, Millis, Notify, Project, QueueName,
    Remote, Sweep, Timestamp, is_default,
    jobs::{batch::NO_BATCH, condition::NO_CONSTRAINTS, project::NO_PROJECT, remote::EMPTY},
};

/// A complete job specification. Rarely used fields are boxed, because millions of specs can be in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    pub name: String,
    pub queue: QueueName,
    /// Job priority from 0 to 1,000,000. Higher priorities run first.
    pub priority: u32,
    /// Resources requested per node.
    pub request: Request,
    pub layout: Layout,
    pub backend: Backend,
    /// The program and its arguments; never empty.
    pub command: Vec<String>,
    pub env: BTreeMap<String, String>,
    pub working_dir: Option<String>,
    pub container: Option<Box<Container>>,
    pub distribution: Option<Box<Distribution>>,
    pub checkpoint: Option<Box<Checkpoint>>,
    pub time_limit: Option<Millis>,
    pub retry: Retry,
    pub stop: Stop,
    pub array: Option<Box<Array>>,
    pub dependencies: Vec<Dependency>,
    pub begin: Option<Timestamp>,
    /// How long a task keeps running without a controller. Defaults to 75 minutes, or two minutes on ephemeral workers.
    pub lost_after: Option<LostAfter>,
    /// Whether the job was submitted on hold.
    pub held: bool,
    /// Labels that a worker must have to run the job.
    pub labels: BTreeMap<String, String>,
    /// Whether the job can be preempted and requeued.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preemptible: bool,
    /// The user's files, if they are small enough to be embedded in the job spec instead of being uploaded separately. The job runs
    /// in a copy of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<Box<Files>>,
    /// Data transfers, secrets, ports and the service. `None` if the job uses none of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<Box<Remote>>,
    /// The job's excluded workers and its dependency conditions, such as `after`, `aftercorr` and `singleton`. `None` if it has
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub constraints: Option<Box<Constraints>>,
    /// The parameter sweep, if any: the values from which each array task gets one combination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sweep: Option<Box<Sweep>>,
    /// The notifications that the job asks for, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify: Option<Box<Notify>>,
    /// Steps, output files, requirements on whole nodes and annotations. `None` if the job uses none of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<Box<Batch>>,
    /// The environment, datasets and Git commit. `None` if the job has none of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Box<Project>>,
}

/// The compact stored form of a [`JobSpec`], which omits default values. It is used once the cluster's
/// [feature level](crate::level) reaches 2. The field order must not change, because replicas compare hashes of the stored bytes.
#[derive(Debug, Serialize, Deserialize)]
#[serde(remote = "JobSpec")]
pub struct ShortSpec {
    name: String,
    #[serde(default, skip_serializing_if = "is_default")]
    queue: QueueName,
    #[serde(default, skip_serializing_if = "is_default")]
    priority: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    request: Request,
    #[serde(default, skip_serializing_if = "is_default")]
    layout: Layout,
    #[serde(default, skip_serializing_if = "is_default")]
    backend: Backend,
    command: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    env: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    working_dir: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    container: Option<Box<Container>>,
    #[serde(default, skip_serializing_if = "is_default")]
    distribution: Option<Box<Distribution>>,
    #[serde(default, skip_serializing_if = "is_default")]
    checkpoint: Option<Box<Checkpoint>>,
    #[serde(default, skip_serializing_if = "is_default")]
    time_limit: Option<Millis>,
    #[serde(default, skip_serializing_if = "is_default")]
    retry: Retry,
    #[serde(default, skip_serializing_if = "is_default")]
    stop: Stop,
    #[serde(default, skip_serializing_if = "is_default")]
    array: Option<Box<Array>>,
    #[serde(default, skip_serializing_if = "is_default")]
    dependencies: Vec<Dependency>,
    #[serde(default, skip_serializing_if = "is_default")]
    begin: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "is_default")]
    lost_after: Option<LostAfter>,
    #[serde(default, skip_serializing_if = "is_default")]
    held: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    preemptible: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    files: Option<Box<Files>>,
    #[serde(default, skip_serializing_if = "is_default")]
    remote: Option<Box<Remote>>,
    #[serde(default, skip_serializing_if = "is_default")]
    constraints: Option<Box<Constraints>>,
    #[serde(default, skip_serializing_if = "is_default")]
    sweep: Option<Box<Sweep>>,
    #[serde(default, skip_serializing_if = "is_default")]
    notify: Option<Box<Notify>>,
    #[serde(default, skip_serializing_if = "is_default")]
    batch: Option<Box<Batch>>,
    #[serde(default, skip_serializing_if = "is_default")]
    project: Option<Box<Project>>,
}

/// The resources that a job requests per node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
pub struct Request {
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: GpuRequest,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
pub struct GpuRequest {
    pub count: u32,
    /// Minimum VRAM per GPU. With `sharing`, the amount of VRAM to allocate.
    pub memory: Option<Bytes>,
    /// Whether other jobs can use the same GPU.
    pub sharing: bool,
    /// A case-insensitive substring of the GPU model name.
    pub model: Option<String>,
    pub min_compute_capability: Option<ComputeCapability>,
    /// Whether to prefer GPUs with fast interconnects.
    pub topology_aware: bool,
}

/// The number of workers that one run of a task spans: one, a fixed number, or as many as its GPUs need.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash, Default,
)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// The attempt runs on one worker.
    #[default]
    Single,
    /// The attempt runs on exactly this many workers, each of which provides the full request.
    Nodes(u32),
    /// The requested GPUs are spread over any workers that can reach each other.
    Anywhere,
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash, Default,
)]
#[serde(rename_all = "snake_case")]
pub enum Backend {
    #[default]
    Native,
    /// Containers, in Docker or Apptainer.
    Docker,
    Distributed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub image: String,
    /// Bind mounts, from host path to container path.
    pub volumes: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull: Pull,
    /// Size of `/dev/shm`. `None` uses the worker's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<Bytes>,
    /// Resource limits by their Docker names, such as `memlock`. -1 means unlimited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, i64>,
}

named_enum! {
    /// The image pull policy.
    #[derive(Default)]
    pub enum Pull {
        #[default]
        Missing = "missing",
        Always = "always",
        Never = "never",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distribution {
    pub mode: String,
    pub world_size: u32,
    /// The rendezvous address of rank 0. Chosen per attempt by default.
    pub master_addr: Option<String>,
    pub master_port: Option<u16>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub launcher: Launcher,
    /// Stops the attempt if no rank writes output for this long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall_after: Option<Millis>,
}

named_enum! {
    /// The program that starts the ranks of a distributed job.
    #[derive(Default)]
    pub enum Launcher {
        #[default]
        Drigs = "drigs",
        /// PyTorch's `torchrun` is started once on each node, and starts that node's ranks.
        Torchrun = "torchrun",
        /// The job's command is started once on each node, and starts that node's ranks. It gets the variables from which `torchrun`
        /// takes its defaults.
        Command = "command",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub interval: Millis,
    /// The checkpoint directory. Each array task gets its own subdirectory.
    pub dir: Option<String>,
    /// The signal that requests a checkpoint before the job is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notice: Option<Notice>,
}

/// A checkpoint signal, sent some time before the stop signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    pub signal: i32,
    /// Time from the checkpoint signal to the stop signal.
    pub before: Millis,
}

/// A job's retry policy. Failures caused by the cluster are retried regardless.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// Maximum number of retries per task, from 0 to 100.
    pub max: u32,
    /// The kinds of failure after which a task is retried. If empty, all are retried except exceeding the VRAM limit, which would
    /// only happen again.
    pub on: BTreeSet<RetryCause>,
    /// The VRAM to request when retrying a task that ran out of VRAM, as a percentage of its previous request: 150 means 1.5 times
    /// as much. Setting this enables such retries, even if the job does not list running out of VRAM among the failures to retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vram_percent: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetryCause {
    /// The task exited with a non-zero code.
    Failure,
    ExitCode(i32),
    Signal,
    /// The task ran out of host memory or VRAM.
    OutOfMemory,
    Timeout,
    StartFailed,
    OutOfMemoryHost,
    OutOfMemoryGpu,
    VramLimit,
}

/// The signal and grace period for stopping a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    /// The stop signal's number. Defaults to 15 (SIGTERM).
    pub signal: i32,
    /// Time from the stop signal to SIGKILL.
    pub grace: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Array {
    pub indices: IndexSet,
    /// Maximum number of array tasks that run concurrently.
    pub max_running: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    pub kind: DependencyKind,
    pub job: JobId,
}

/// How long an attempt keeps running while its worker cannot reach a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LostAfter {
    After(Millis),
    /// No limit: the attempt counts as running however long its worker is unreachable. It ends when the worker reports its end or
    /// an operator runs `drigs worker delete`.
    Keep,
}

impl LostAfter {
    /// Maximum time from the stop signal to SIGKILL when a worker stops a task because it has lost contact with all controllers. It
    /// overrides a longer grace period in the job's spec, which can be hours, because the task cannot restart elsewhere until this
    /// time has passed.
    pub const GRACE: Millis = Millis::from_secs(5);
}

impl JobSpec {
    /// The label of a *cleanup job*. It names one worker, which takes the job even while its disk is nearly full.
    pub const CLEANUP_LABEL: &str = "cleanup";

    /// Maximum number of tasks in a job array.
    pub const MAX_TASKS: u64 = 1_000_000;
    /// Maximum number of separate index ranges in a job array. Limited because every update of the job rewrites all its ranges.
    pub const MAX_RANGES: usize = 1_000;
    pub const MAX_PRIORITY: u32 = 1_000_000;
    pub const DEFAULT_GRACE: Millis = Millis::from_secs(30);
    pub const SIGTERM: i32 = 15;

    /// Returns the indices of all the job's tasks.
    pub fn indices(&self) -> IndexSet {
        match &self.array {
            Some(array) => array.indices.clone(),
            None => IndexSet::from_range(0, 0),
        }
    }

    /// Returns the longest time that stopping a task takes: the time that it gets to write a checkpoint, plus the grace period
    /// before SIGKILL.
    pub fn max_stop_time(&self) -> Millis {
        let notice = self.checkpoint.as_ref().and_then(|it| it.notice);
        notice.map_or(Millis(0), |notice| notice.before) + self.stop.grace
    }

    /// Returns the longest time from the start of the command until its processes have ended.
    pub fn max_run_time(&self) -> Option<Millis> {
        self.time_limit.map(|limit| limit + self.stop.grace)
    }

    /// Whether downloads or a setup can delay the command.
    pub fn has_lead_time(&self) -> bool {
        let remote = self.remote();
        remote.files.is_some()
            || !remote.inputs.is_empty()
            || remote.checkpoint_sync
            || remote.resume.is_some()
            || self.project().needs_setup()
            || self.uses_container()
    }

    /// Returns a copy of the spec without the contents of its uploaded files.
    pub fn without_file_contents(&self) -> JobSpec {
        let mut spec = self.clone();
        spec.files.iter_mut().for_each(|files| files.packed = None);
        spec
    }

    /// Returns the job's data transfers, secrets, ports and service, which are all empty for most jobs.
    pub fn remote(&self) -> &Remote {
        self.remote.as_deref().unwrap_or(&EMPTY)
    }

    pub fn remote_mut(&mut self) -> &mut Remote {
        self.remote.get_or_insert_default()
    }

    pub fn project(&self) -> &Project {
        self.project.as_deref().unwrap_or(&NO_PROJECT)
    }

    pub fn project_mut(&mut self) -> &mut Project {
        self.project.get_or_insert_default()
    }

    /// Removes the job's [added files](Project::added_files), and returns them.
    pub fn take_added_files(&mut self) -> Vec<String> {
        let paths = self.project.as_mut().map(|it| std::mem::take(&mut it.added_files));
        let paths = paths.unwrap_or_default();
        self.project.take_if(|project| !paths.is_empty() && **project == NO_PROJECT);
        paths
    }

    /// Removes the job's Git commit, and returns it.
    pub fn take_git(&mut self) -> Option<crate::model::GitState> {
        let git = self.project.as_mut()?.git.take();
        self.project.take_if(|project| !project.affects_run());
        git
    }

    /// Returns the CUDA version that the job's workers must support. A job without GPUs needs no driver.
    pub fn required_cuda(&self) -> Option<CudaVersion> {
        self.project().min_cuda.filter(|it| self.request.gpus.count > 0 && *it != CudaVersion::NONE)
    }

    /// Returns the job's settings for batch scripts, such as steps and output files. Most jobs have none.
    pub fn batch(&self) -> &Batch {
        self.batch.as_deref().unwrap_or(&NO_BATCH)
    }

    /// Returns the GPUs per node that an exclusive job requested, which its steps get by default. Returns `None` if the job
    /// requested none, or is not exclusive.
    pub fn exclusive_gpu_request(&self) -> Option<u32> {
        Some(self.request.gpus.count).filter(|count| *count > 0 && self.batch().nodes.exclusive)
    }

    pub fn batch_mut(&mut self) -> &mut Batch {
        self.batch.get_or_insert_default()
    }

    /// Returns how many consecutive job ids the job uses: one for each task if its tasks are numbered, and otherwise one.
    pub fn reserved_ids(&self) -> u64 {
        if self.batch().numbered_tasks { self.tasks().max(1) } else { 1 }
    }

    /// Returns the job id that belongs to one task of a job array. If the array [reserves an id per task](Batch::numbered_tasks),
    /// its first task has the array's id (`job`), and the other tasks have the following ids in index order. Otherwise all tasks
    /// have the array's id.
    pub fn task_number(&self, job: JobId, index: u32) -> u64 {
        let array = self.array.as_ref().filter(|_| self.batch().numbered_tasks);
        let ranges = array.iter().flat_map(|array| array.indices.ranges());
        let lower = |(first, last): (u32, u32)| {
            u64::from(index).min(u64::from(last) + 1).saturating_sub(u64::from(first))
        };
        job.0 + ranges.map(lower).sum::<u64>()
    }

    /// Returns the index of the array task whose own job id is `number`, or `None` if no task of the array `job` has that id. This
    /// is the inverse of [`task_number`](Self::task_number).
    pub fn task_of_number(&self, job: JobId, number: u64) -> Option<u32> {
        let mut position = number.checked_sub(job.0).filter(|it| *it < self.reserved_ids())?;
        for (first, last) in self.indices().ranges() {
            match position.checked_sub(u64::from(last - first) + 1) {
                Some(rest) => position = rest,
                None => return Some(first + position as u32),
            }
        }
        None
    }

    /// Returns the job's dependency conditions (such as `after` and `singleton`) and excluded workers. Most jobs have none.
    pub fn constraints(&self) -> &Constraints {
        self.constraints.as_deref().unwrap_or(&NO_CONSTRAINTS)
    }

    /// Returns all dependencies as users write them, such as `afterok:12` and `singleton`.
    pub fn dependency_texts(&self) -> impl Iterator<Item = String> + '_ {
        let jobs = self.dependencies.iter().map(|it| format!("{}:{}", it.kind, it.job));
        jobs.chain(self.constraints().conditions.iter().map(ToString::to_string))
    }

    /// Whether the job runs in a copy of uploaded files, sent either inline or through the blob store.
    pub fn has_files(&self) -> bool {
        self.files.is_some() || self.remote().files.is_some()
    }

    /// Whether a worker may make a working directory for the job. Only then can it have output files.
    pub fn may_have_own_dir(&self) -> bool {
        let remote = self.remote();
        self.has_files()
            || self.has_empty_directory()
            || self.project().links_datasets()
            || remote.checkpoint_sync
            || remote.resume.is_some()
            || !remote.artifacts.is_empty()
            || !remote.inputs.is_empty()
    }

    /// Returns the features that a worker must support to run the job.
    pub fn required_capabilities(&self) -> Capabilities {
        let sweep = self.sweep.as_ref().map_or(Capabilities::NONE, |_| Capabilities::JOB_UPDATES);
        let launcher = match self.launcher() {
            Launcher::Drigs | Launcher::Torchrun => Capabilities::NONE,
            Launcher::Command => Capabilities::GANGS,
        };
        self.remote.as_deref().map_or(Capabilities::NONE, Remote::required_capabilities)
            | sweep
            | launcher
            | self.batch().required_capabilities()
            | self.project.as_deref().map_or(Capabilities::NONE, Project::required_capabilities)
    }

    /// Returns the features that the scheduler demands of a worker. They exceed [`required_capabilities`](Self::required_capabilities),
    /// which `apply` checks, and which therefore cannot change for a job that older controllers accept.
    pub fn placement_capabilities(&self) -> Capabilities {
        let has_path = self.uses_container() && self.container.iter().any(|it| it.is_path());
        let has_private_port =
            self.remote().service.as_ref().is_some_and(|it| !it.shared && !it.open_port);
        let is_like_shell = self.has_empty_directory()
            || self.subdirectory().is_some()
            || self.relays("stdin")
            || self.relays("stdout")
            || self.remote().no_device_filter
            || !self.remote().results_patterns.is_empty();
        self.required_capabilities()
            | if is_like_shell { Capabilities::SHELL } else { Capabilities::NONE }
            | if has_private_port { Capabilities::PRIVATE_PORTS } else { Capabilities::NONE }
            | if has_path { Capabilities::APPTAINER } else { Capabilities::NONE }
    }

    /// Returns the paths that may have a sweep's placeholders: those of the artifacts, the results, the checkpoints and the standard streams.
    pub(crate) fn task_paths(&self) -> impl Iterator<Item = &String> {
        let stdio = &self.batch().stdio;
        let checkpoints = self.checkpoint.iter().flat_map(|it| &it.dir);
        let streams = [&stdio.stdin, &stdio.stdout, &stdio.stderr].into_iter().flatten();
        self.remote()
            .artifacts
            .iter()
            .chain(&self.remote().results)
            .chain(checkpoints)
            .chain(streams)
    }

    /// Returns a directory for the task `index` alone: `dir` with the task's sweep values, and then the index if tasks of an array
    /// would otherwise share it.
    pub fn task_dir(&self, dir: &str, index: u32) -> String {
        let sweep = self.sweep.as_deref();
        let path = sweep.map_or_else(|| dir.to_owned(), |it| it.path(dir, index, str::to_owned));
        match self.array.is_none() || sweep.is_some_and(|it| it.separates_tasks(dir)) {
            true => path,
            false => format!("{path}/{index}"),
        }
    }

    /// Adds an `afterok` dependency on each job whose artifacts are an input, unless there is already a dependency on that job.
    pub fn depend_on_inputs(&mut self) {
        let Some(remote) = &self.remote else { return };
        let mut awaited = self.dependencies.iter().map(|it| it.job).into_set();
        let sources =
            remote.inputs.iter().map(|input| input.job).filter(|job| awaited.insert(*job));
        self.dependencies
            .extend(sources.map(|job| Dependency { kind: DependencyKind::AfterOk, job }));
    }

    /// Whether the job runs in containers. The native backend ignores the image.
    pub fn uses_container(&self) -> bool {
        match self.backend {
            Backend::Native => false,
            Backend::Docker | Backend::Distributed => self.container.is_some(),
        }
    }

    /// Returns which program starts the job's ranks.
    pub fn launcher(&self) -> Launcher {
        self.distribution.as_ref().map(|it| it.launcher).unwrap_or_default()
    }

    /// Returns the number of tasks in the job.
    pub fn tasks(&self) -> u64 {
        self.array.as_ref().map_or(1, |array| array.indices.len())
    }

    /// Returns the number of ranks of one attempt, across all workers.
    pub fn world_size(&self) -> u32 {
        let (nodes, gpus) = (self.nodes().max(1), self.request.gpus.count);
        match (&self.distribution, self.backend, self.layout) {
            (_, Backend::Distributed, Layout::Anywhere) => gpus,
            (Some(distribution), ..) => distribution.world_size.max(nodes),
            (None, Backend::Distributed, _) => nodes.saturating_mul(gpus.max(1)),
            (None, Backend::Native | Backend::Docker, _) => nodes,
        }
    }

    /// Returns the minimum number of workers that one attempt needs.
    pub fn nodes(&self) -> u32 {
        match self.layout {
            Layout::Single | Layout::Anywhere => 1,
            Layout::Nodes(nodes) => nodes,
        }
    }
}

impl Default for Request {
    fn default() -> Self {
        Request { cpus: MilliCpus::from_cores(1), memory: Bytes(0), gpus: GpuRequest::default() }
    }
}

impl Default for Distribution {
    fn default() -> Self {
        Distribution {
            mode: String::from("ddp"),
            world_size: 1,
            master_addr: None,
            master_port: None,
            launcher: Launcher::default(),
            stall_after: None,
        }
    }
}

/// By default, the checkpoint interval is five minutes, as in DRIGS 0.1, and no checkpoint signal is sent.
impl Default for Checkpoint {
    fn default() -> Self {
        Checkpoint { interval: Millis::from_secs(300), dir: None, notice: None }
    }
}

impl Default for Stop {
    fn default() -> Self {
        Stop { signal: JobSpec::SIGTERM, grace: JobSpec::DEFAULT_GRACE }
    }
}

/// A job that runs `true`, with the default value for every optional setting.
impl Default for JobSpec {
    fn default() -> Self {
        JobSpec {
            name: String::from("job"),
            queue: QueueName::default(),
            priority: 0,
            request: Request::default(),
            layout: Layout::Single,
            backend: Backend::Native,
            command: vec![String::from("true")],
            env: BTreeMap::new(),
            working_dir: None,
            container: None,
            distribution: None,
            checkpoint: None,
            time_limit: None,
            retry: Retry::default(),
            stop: Stop::default(),
            array: None,
            dependencies: Vec::new(),
            begin: None,
            lost_after: None,
            held: false,
            labels: BTreeMap::new(),
            preemptible: false,
            files: None,
            remote: None,
            constraints: None,
            sweep: None,
            notify: None,
            batch: None,
            project: None,
        }
    }
}

impl GpuRequest {
    /// Returns the largest VRAM request that a GPU can satisfy, given the `total` VRAM that its driver reports. With GPU sharing,
    /// that is `total`. For exclusive use, it is the size on the card's data sheet, which can be slightly larger.
    pub fn largest_on(&self, total: Bytes) -> Bytes {
        if self.sharing { total } else { Gpu::advertised_size(total) }
    }

    /// Whether `gpu` has the requested VRAM, model and compute capability.
    pub fn suits(&self, gpu: &Gpu) -> bool {
        gpu.memory > Bytes(0)
            && self.memory.is_none_or(|memory| memory <= self.largest_on(gpu.memory))
            && self.model.as_ref().is_none_or(|model| contains_ignoring_case(&gpu.model, model))
            && self
                .min_compute_capability
                .is_none_or(|min| gpu.compute_capability.is_some_and(|has| has >= min))
    }

    /// Whether the request's model selects a MIG slice, such as `A100 MIG 3g.40gb`, by more than the name of its card.
    pub(crate) fn names_slice(&self, gpu: &Gpu) -> bool {
        let (card, _) = gpu.model.split_once(" MIG").unwrap_or_default();
        self.model.as_ref().is_some_and(|model| !contains_ignoring_case(card, model))
    }
}

fn contains_ignoring_case(text: &str, part: &str) -> bool {
    let (text, part) = (text.as_bytes(), part.as_bytes());
    part.is_empty() || text.windows(part.len()).any(|window| window.eq_ignore_ascii_case(part))
}

impl Container {
    /// Whether the image is a file or directory on the worker, which only Apptainer can run.
    pub fn is_path(&self) -> bool {
        self.image.starts_with('/')
    }

    /// Whether a pull policy, `/dev/shm` size or ulimit is set.
    pub fn is_tuned(&self) -> bool {
        self.pull != Pull::default() || self.shm_size.is_some() || !self.ulimits.is_empty()
    }
}
