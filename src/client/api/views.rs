//! The objects that API responses describe: jobs, tasks, workers, GPUs, queues, tokens, usage, events and controllers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::error::Position;
use drigs_core::model::{
    AttemptId, BlobKey, BlobRef, Bytes, Capabilities, ComputeCapability, ForeignProgram, Grant,
    Isolation, JobId, JobSpec, MilliCpus, Queue, Readers, Results, TaskState, Timestamp, TokenName,
    Usage, UsageBy, UserName, WaitReason, is_default,
};

/// A summary of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobView {
    pub job_id: JobId,
    pub name: String,
    pub user: UserName,
    pub queue: String,
    pub status: TaskState,
    /// The reason why the job is waiting.
    pub reason: Option<WaitReason>,
    pub priority: u32,
    pub submitted_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub completed_at: Option<Timestamp>,
    pub tasks: TaskCountsView,
    /// CPUs per node.
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// Total GPUs over all nodes, as in a job file.
    pub gpus: u32,
    pub gpus_per_node: u32,
    pub nodes: u32,
    pub is_array: bool,
    /// Names of the workers that are running the job; only the first few for a large array.
    pub workers: Vec<String>,
    /// The outcome of the job's first failed task.
    pub ended: Option<EndingView>,
    pub time_limit_ms: Option<u64>,
    /// How the job ran differently than submitted, such as without its directory or Python environment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether the job is a service that waits for a request before it starts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub asleep: bool,
    /// Whether the quota or the store had no room for a task's newest snapshot. The warnings give the cause.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_unstored_snapshot: bool,
    /// The first [`JobView::MAX_COMMAND_BYTES`] of the command. `None` if the job is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The name of the directory from which the job was submitted. `None` if there is none, or the job is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The users whom the owner has granted read access; see [`Readers`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readers: Vec<UserName>,
    /// A line `NAME=VALUE` for each value of the job's sweep, up to [`JobView::MAX_SWEEP_BYTES`]. `None` if the job is private, or
    /// the leader is too old to report it.
    #[serde(skip)]
    pub sweep_values: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCountsView {
    pub pending: u64,
    pub queued: u64,
    pub scheduled: u64,
    pub running: u64,
    pub recovering: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
}

impl JobView {
    /// With this and [`Self::MAX_SWEEP_BYTES`], the largest page of jobs fits in one message.
    pub const MAX_COMMAND_BYTES: usize = 512;
    pub const MAX_SWEEP_BYTES: usize = 512;

    /// Whether `user` is the job's owner or one of its [`Readers`].
    pub fn is_readable_by(&self, user: &UserName) -> bool {
        self.user == *user || Readers::includes(&self.readers, user)
    }

    /// Returns the code that users see as the reason why the job is waiting. Released clients reject a new [`WaitReason`], so
    /// `ASLEEP` is none.
    pub fn reason_code(&self) -> Option<&'static str> {
        if self.asleep { Some("ASLEEP") } else { self.reason.map(WaitReason::as_str) }
    }

    /// Whether at least one of the job's tasks is in `state`. `Completed` is an exception: it matches only if every task has
    /// completed, because clients take it to mean that the job succeeded.
    pub fn matches_state(&self, state: TaskState) -> bool {
        let count = match state {
            TaskState::Pending => self.tasks.pending,
            TaskState::Queued => self.tasks.queued,
            TaskState::Scheduled => self.tasks.scheduled,
            TaskState::Running => self.tasks.running,
            TaskState::Recovering => self.tasks.recovering,
            TaskState::Completed => return self.status == state,
            TaskState::Failed => self.tasks.failed,
            TaskState::Cancelled => self.tasks.cancelled,
        };
        count > 0
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndingView {
    pub reason: String,
    pub exit_code: Option<i32>,
    pub signal: Option<i32>,
    pub message: Option<String>,
}

/// A job with its spec and its first tasks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobDetail {
    #[serde(flatten)]
    pub job: JobView,
    pub spec: JobSpec,
    pub waits_for: Vec<JobId>,
    pub held_by: Option<UserName>,
    /// When the finished job's stored data is deleted, if the cluster keeps running until then.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expires_at: Option<Timestamp>,
    /// The job's tasks in index order. For a large job array, only the first 20 are listed.
    pub task_list: Vec<TaskView>,
    /// The exact packages of a project without a lock file: one list for each resolution.
    #[serde(default, skip_serializing_if = "is_default")]
    pub packages: Vec<drigs_core::model::PackageList>,
    #[serde(skip)]
    pub at: Option<Position>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskView {
    pub task_id: String,
    pub index: u32,
    pub status: TaskState,
    pub attempt: u32,
    pub failures: u32,
    pub worker_names: Vec<String>,
    pub gpus: Vec<String>,
    pub placed_at: Option<Timestamp>,
    pub started_at: Option<Timestamp>,
    pub ended_at: Option<Timestamp>,
    pub stopping: bool,
    pub ended: Option<EndingView>,
    /// The task's values of a sweep's parameters.
    #[serde(default, skip_serializing_if = "is_default")]
    pub parameters: BTreeMap<String, String>,
    /// What the task's last attempt wrote to `$DRIGS_RESULTS_FILE`. While the task runs, this has its latest values.
    #[serde(default, skip_serializing_if = "is_default")]
    pub results: Option<Results>,
    /// What a running task is doing: `setup`, `command` or `upload`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stage: Option<String>,
    /// When the command of a running task with a time limit has ended at the latest, including its grace period.
    #[serde(default, skip_serializing_if = "is_default")]
    pub latest_end: Option<Timestamp>,
    /// The number of the last attempt that ran, if the task has waited for another since and that one has not started.
    #[serde(skip)]
    pub earlier_run: Option<u32>,
}

impl TaskView {
    /// Returns those of the task's results that are finite numbers.
    pub fn numbers(&self) -> super::results::Numbers {
        super::results::numbers(self.results.iter().flat_map(|it| &it.values))
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerView {
    pub worker_id: String,
    pub name: String,
    pub address: String,
    /// The address at which other workers reach this one. `address` can be that of the worker's connection instead. Empty if the
    /// controller is too old to report it.
    #[serde(skip)]
    pub node_address: String,
    /// READY, UNHEALTHY (cannot start jobs), DRAINING (tasks are still running), DRAINED or UNREACHABLE.
    pub status: String,
    /// The reason why the worker is not READY, and any warnings about it.
    pub reason: Option<String>,
    pub version: String,
    pub cpus: MilliCpus,
    pub cpus_used: MilliCpus,
    pub memory: Bytes,
    pub memory_used: Bytes,
    pub gpus: u32,
    pub gpus_used: u32,
    pub running: u64,
    pub labels: BTreeMap<String, String>,
    pub ephemeral: bool,
    pub registered_at: Timestamp,
    /// Milliseconds since the leader received the worker's last heartbeat; `None` if unknown.
    pub heard_ms_ago: Option<u64>,
    /// The resource limits that the worker enforces on jobs; `None` if it has not reported them.
    pub confinement: Option<Isolation>,
    /// The optional features that the worker's version supports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub capabilities: Capabilities,
    /// `None` if the worker is not connected to the answering controller, or either is too old to report it.
    #[serde(skip)]
    pub host: Option<drigs_core::model::HostStatus>,
    /// The only user whose jobs the worker takes, if it is personal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GpuView {
    pub worker: String,
    pub device_id: String,
    pub uuid: String,
    pub model_name: String,
    pub total_memory_bytes: Bytes,
    /// VRAM that is neither allocated to a job nor used by processes outside DRIGS.
    pub available_memory_bytes: Bytes,
    pub compute_capability: Option<ComputeCapability>,
    /// The GPU's state: HEALTHY, QUARANTINED or OFFLINE (it is withheld or waits for its driver, or its worker is unreachable).
    pub state: String,
    pub reason: Option<String>,
    /// The attempts that the GPU is allocated to.
    pub held_by: Vec<String>,
    /// VRAM in use according to the driver; `None` if there is no driver or it does not respond.
    pub used_memory_bytes: Option<Bytes>,
    /// VRAM used by processes that belong to no job.
    pub foreign_memory_bytes: Option<Bytes>,
    pub utilization_percent: Option<u32>,
    pub temperature_celsius: Option<u32>,
    pub power_watts: Option<u32>,
    /// Whether jobs that share this GPU are held to their VRAM limits: ENFORCED, or UNENFORCED with the cause in the `reason`
    /// field.
    pub vram_guard: Option<String>,
    /// The programs outside DRIGS that use the most VRAM, largest first.
    #[serde(default)]
    pub foreign_programs: Vec<ForeignProgram>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueView {
    pub name: String,
    #[serde(flatten)]
    pub queue: Queue,
    pub waiting_jobs: u64,
    pub active_tasks: u64,
}

/// The metadata of an access token. The token's secret is not stored and cannot be shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    pub name: TokenName,
    #[serde(flatten)]
    pub grant: Grant,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
}

/// Resource usage by user, queue or job name.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct UsageReport {
    pub since_at: Timestamp,
    pub until_at: Timestamp,
    /// The start of the usage history: attempts that ended earlier are not counted. `None` if no finished attempt is recorded.
    pub known_since_at: Option<Timestamp>,
    pub by: UsageBy,
    pub rows: Vec<UsageRow>,
    /// The usage summed over all rows of the report, including the rows that its row limit cut off.
    pub total: Usage,
    pub more: u64,
    pub answered_by: u64,
    /// Controllers that could not be reached. The report lacks the GPU utilization that each of them recorded while it was the
    /// leader.
    pub unheard: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UsageRow {
    /// The user, queue or job name whose usage this row reports.
    pub name: String,
    #[serde(flatten)]
    pub usage: Usage,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventView {
    pub happened_at: Timestamp,
    /// The event type, such as SUBMITTED, STARTED, ENDED, COMPLETED, WORKER_SILENT, GPU_QUARANTINED or LEADER.
    pub event: String,
    pub job_id: Option<JobId>,
    /// Names of the workers involved.
    pub workers: Vec<String>,
    /// The job's owner.
    pub user: Option<UserName>,
    /// The user who caused the event, if known.
    pub by: Option<String>,
    /// A one-line description of the event.
    pub text: String,
}

/// A summary of the cluster's capacity and load.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StatusView {
    pub cluster_id: String,
    pub leader: Option<u64>,
    pub version: String,
    pub controllers: u32,
    pub controllers_reachable: u32,
    pub workers: u32,
    pub workers_ready: u32,
    pub cpus: MilliCpus,
    pub cpus_used: MilliCpus,
    pub memory: Bytes,
    pub memory_used: Bytes,
    pub gpus: u32,
    pub gpus_used: u32,
    pub jobs_submitted: u64,
    pub tasks: TaskCountsView,
    /// Only the leader knows all of them.
    #[serde(default)]
    pub problems: Vec<drigs_core::model::Problem>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    pub cluster_id: String,
    /// The controller that answered.
    pub answered_by: u64,
    pub leader: Option<u64>,
    pub term: u64,
    /// The cluster's incarnation number. It starts at 1 and increases with each recovery from quorum loss.
    pub generation: u64,
    /// The index of the responding controller's last Raft log entry.
    pub last_log: Option<u64>,
    /// The Raft term of the responding controller's last log entry. Older versions do not report it.
    pub last_log_term: Option<u64>,
    /// The cluster's feature level, a version number that decides which features are enabled. It rises when all controllers
    /// support a higher one.
    pub feature_level: u32,
    pub members: Vec<MemberView>,
    /// The reason why the responding controller has not joined a cluster yet. `members` then lists its configured peers.
    pub waits_for: Option<String>,
    /// The addresses of the machines that may replace a controller.
    #[serde(skip)]
    pub spares: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    pub id: u64,
    pub address: String,
    /// The member's Raft role: LEADER, VOTER or LEARNER.
    pub role: String,
    /// Whether the member responded to a probe just now.
    pub reachable: Option<bool>,
    /// The index of the last log entry known to be replicated to the member. Only the leader reports replication progress.
    pub matched: Option<u64>,
    pub lag: Option<u64>,
    pub applied: Option<u64>,
    /// Hash of the member's cluster state at its last applied log index.
    pub state_hash: Option<String>,
    pub version: Option<String>,
    /// The highest feature level that the member supports.
    pub feature_level: Option<u32>,
}

impl ClusterView {
    /// Returns the best target for a leadership transfer: the reachable voter with the least lag.
    pub fn successor(&self) -> Option<u64> {
        let others = self.members.iter().filter(|member| {
            member.role == "VOTER"
                && member.reachable == Some(true)
                && Some(member.id) != self.leader
        });
        others.min_by_key(|member| member.lag.unwrap_or(u64::MAX)).map(|member| member.id)
    }
}

impl MemberView {
    /// Whether the member is reachable and lags by fewer than `max_lag` log entries.
    pub fn has_caught_up(&self, max_lag: u64) -> bool {
        self.reachable == Some(true) && self.lag.is_some_and(|lag| lag < max_lag)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogChunk {
    pub attempt: AttemptId,
    /// The byte offset of this chunk in the whole output.
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// Number of bytes of job output that were discarded just before this chunk, because the output exceeded its size limit.
    pub dropped: u64,
    /// The times at which the chunk's text was printed, ordered by byte offset. Empty unless timestamps were requested.
    pub times: Vec<Printed>,
}

/// A timestamp in a job's output: the text from byte offset `from` up to the next timestamp was printed at this time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Printed {
    pub from: u64,
    pub at: Timestamp,
}

/// One stored upload of a job: its submitted files, or the artifacts, checkpoint or log of one run of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobView {
    pub key: BlobKey,
    pub blob: BlobRef,
}

/// The size of one user's stored job data, and the quota that applies to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageUsage {
    pub user: UserName,
    pub used: Bytes,
    pub quota: Option<Bytes>,
}
