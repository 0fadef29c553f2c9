//! What a user asks for. Complete and checked: every default is filled in before a spec enters the log.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::{
    Bytes, ComputeCapability, Files, Gpu, IndexSet, JobId, MilliCpus, Millis, QueueName, Timestamp,
};

/// There may be millions of them, so what few have is boxed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    pub name: String,
    pub queue: QueueName,
    /// 0 to 1,000,000; higher goes first.
    pub priority: u32,
    /// What each node of the layout needs.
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
    /// `None` leaves it to the worker: 75 minutes on standing machines, two minutes on ephemeral ones.
    pub lost_after: Option<LostAfter>,
    /// Submitted on hold.
    pub held: bool,
    /// Only workers that carry all of these labels.
    pub labels: BTreeMap<String, String>,
    /// It may be stopped to make room, and goes on later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preemptible: bool,
    /// It runs in a copy of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<Box<Files>>,
}

/// What one node must give.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
pub struct Request {
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: GpuRequest,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
pub struct GpuRequest {
    pub count: u32,
    /// Declared VRAM of each: the least a GPU must have, and with `sharing` what is taken of it.
    pub memory: Option<Bytes>,
    /// Others may use the same GPU beside it.
    pub sharing: bool,
    /// Part of the model's name, without regard to case.
    pub model: Option<String>,
    pub min_compute_capability: Option<ComputeCapability>,
    /// Asks for well-connected GPUs.
    pub topology_aware: bool,
}

/// How an attempt spreads over workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// On one worker.
    Single,
    /// On exactly so many workers, each giving the whole request.
    Nodes(u32),
    /// The request's GPUs anywhere within one reachability group.
    Anywhere,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
#[serde(rename_all = "snake_case")]
pub enum Backend {
    Native,
    Docker,
    Distributed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub image: String,
    /// Host path → path in the container.
    pub volumes: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull: Pull,
    /// How much `/dev/shm` may hold, unless the worker decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<Bytes>,
    /// By Docker's names, such as `memlock`; -1 is no limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, i64>,
}

/// When a worker fetches an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pull {
    #[default]
    Missing,
    Always,
    Never,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distribution {
    pub mode: String,
    pub world_size: u32,
    /// Where rank 0 is met; chosen for each attempt unless said.
    pub master_addr: Option<String>,
    pub master_port: Option<u16>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub launcher: Launcher,
    /// It is ended once no rank has printed anything for so long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall_after: Option<Millis>,
}

/// Who starts the ranks of a distributed job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Launcher {
    #[default]
    Drigs,
    /// One `torchrun` on each node.
    Torchrun,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub interval: Millis,
    /// Where the job keeps them. Each task of an array has a directory of its own in there.
    pub dir: Option<String>,
    /// What asks for one before the job has to end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notice: Option<Notice>,
}

/// A signal ahead of the one that asks a job to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    pub signal: i32,
    /// How long before that one.
    pub before: Millis,
}

/// How often, and after which ends, a task is tried again. Ends that are the cluster's fault are retried anyway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// 0 to 100.
    pub max: u32,
    /// Empty: after every failure, but not after a limit of VRAM, which the same request meets again.
    pub on: BTreeSet<RetryCause>,
    /// What a task asks for that has run out of VRAM, in percent of what it had. Then it is retried whatever `on` says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vram_percent: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetryCause {
    /// Any exit code but 0.
    Failure,
    ExitCode(i32),
    Signal,
    /// Of either kind.
    OutOfMemory,
    Timeout,
    StartFailed,
    OutOfMemoryHost,
    OutOfMemoryGpu,
    VramLimit,
}

/// How a running task is asked to end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    /// A signal number; 15 (SIGTERM) unless said otherwise.
    pub signal: i32,
    /// From the signal to SIGKILL.
    pub grace: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Array {
    pub indices: IndexSet,
    /// How many of its tasks may run at one time.
    pub max_running: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    pub kind: DependencyKind,
    pub job: JobId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DependencyKind {
    /// Every task of it completed.
    AfterOk,
    /// It is over, however it ended.
    AfterAny,
    /// At least one task of it failed or was cancelled.
    AfterNotOk,
}

/// For how long an attempt runs on while its worker hears from no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LostAfter {
    After(Millis),
    /// Without limit: only the worker's own word, or `drigs worker forget`, ends it.
    Keep,
}

impl LostAfter {
    /// The most that passes, once an attempt has run on for as long as it may, between the signal and the kill. What its
    /// spec grants for other stops may be hours; here somebody waits for certainty.
    pub const GRACE: Millis = Millis::from_secs(5);
}

impl JobSpec {
    /// The most tasks that one array may have.
    pub const MAX_TASKS: u64 = 1_000_000;
    /// The most ranges that its indices may fall into: every event of a job writes them all.
    pub const MAX_RANGES: usize = 1_000;
    pub const MAX_PRIORITY: u32 = 1_000_000;
    pub const DEFAULT_GRACE: Millis = Millis::from_secs(30);
    pub const SIGTERM: i32 = 15;

    /// The indices of all its tasks.
    pub fn indices(&self) -> IndexSet {
        match &self.array {
            Some(array) => array.indices.clone(),
            None => IndexSet::from_range(0, 0),
        }
    }

    /// What it may take to make room: the time for a checkpoint, and that for the end.
    pub fn time_to_leave(&self) -> Millis {
        let notice = self.checkpoint.as_ref().and_then(|it| it.notice);
        notice.map_or(Millis(0), |notice| notice.before) + self.stop.grace
    }

    /// Without what is in its files.
    pub fn described(&self) -> JobSpec {
        let mut spec = self.clone();
        spec.files.iter_mut().for_each(|files| files.packed = None);
        spec
    }

    /// Whether it runs in containers: to plain processes an image means nothing.
    pub fn is_contained(&self) -> bool {
        match self.backend {
            Backend::Native => false,
            Backend::Docker | Backend::Distributed => self.container.is_some(),
        }
    }

    /// Who starts its ranks, if it has any.
    pub fn launcher(&self) -> Launcher {
        self.distribution.as_ref().map(|it| it.launcher).unwrap_or_default()
    }

    /// How many tasks it has.
    pub fn tasks(&self) -> u64 {
        self.array.as_ref().map_or(1, |array| array.indices.len())
    }

    /// How many ranks one attempt has, on all of its workers together.
    pub fn world_size(&self) -> u32 {
        let (nodes, gpus) = (self.nodes().max(1), self.request.gpus.count);
        match (&self.distribution, self.backend, self.layout) {
            (_, Backend::Distributed, Layout::Anywhere) => gpus,
            (Some(distribution), ..) => distribution.world_size.max(nodes),
            (None, Backend::Distributed, _) => nodes.saturating_mul(gpus.max(1)),
            (None, Backend::Native | Backend::Docker, _) => nodes,
        }
    }

    /// How many workers one attempt needs at least.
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

impl Default for Stop {
    fn default() -> Self {
        Stop { signal: JobSpec::SIGTERM, grace: JobSpec::DEFAULT_GRACE }
    }
}

/// A minimal spec: what is not said here is what a user gets who says nothing.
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
        }
    }
}

impl GpuRequest {
    /// Returns the largest `memory` that a GPU with `total` VRAM satisfies: a whole card counts with its advertised size.
    pub fn largest_on(&self, total: Bytes) -> Bytes {
        if self.sharing { total } else { Gpu::advertised_size(total) }
    }

    /// Whether `gpu` is of the kind asked for, with VRAM enough.
    pub fn suits(&self, gpu: &Gpu) -> bool {
        gpu.memory > Bytes(0)
            && self.memory.is_none_or(|memory| memory <= self.largest_on(gpu.memory))
            && self.model.as_ref().is_none_or(|model| contains_ignoring_case(&gpu.model, model))
            && self
                .min_compute_capability
                .is_none_or(|least| gpu.compute_capability.is_some_and(|has| has >= least))
    }
}

fn contains_ignoring_case(text: &str, part: &str) -> bool {
    let (text, part) = (text.as_bytes(), part.as_bytes());
    part.is_empty() || text.windows(part.len()).any(|window| window.eq_ignore_ascii_case(part))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Container {
    /// Whether it says more than an image and what is seen in it.
    pub fn is_tuned(&self) -> bool {
        self.pull != Pull::default() || self.shm_size.is_some() || !self.ulimits.is_empty()
    }
}

impl Pull {
    pub fn as_str(self) -> &'static str {
        match self {
            Pull::Missing => "missing",
            Pull::Always => "always",
            Pull::Never => "never",
        }
    }
}

impl Launcher {
    pub fn as_str(self) -> &'static str {
        match self {
            Launcher::Drigs => "drigs",
            Launcher::Torchrun => "torchrun",
        }
    }
}

impl DependencyKind {
    pub fn as_str(self) -> &'static str {
        match self {
            DependencyKind::AfterOk => "afterok",
            DependencyKind::AfterAny => "afterany",
            DependencyKind::AfterNotOk => "afternotok",
        }
    }
}
