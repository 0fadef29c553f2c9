//! Requests and responses of the client API, independent of the transport.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{
    AttemptId, Bytes, ComputeCapability, Explanation, Grant, IdempotencyKey, Isolation, JobId,
    JobSpec, MilliCpus, ParseIdError, Queue, Role, RuleChange, Rules, StateSet, TaskId, TaskState,
    Timestamp, TokenChange, TokenName, Usage, UsageBy, UserName, WaitReason,
};

use crate::state::Rejection;

/// The error of an API call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub kind: ErrorKind,
    /// One line for the user, with the cause and the remedy.
    pub message: String,
    /// The log position of the state that rejected the request, if the state machine rejected it.
    pub at: Option<Position>,
}

/// The Raft log position and controller that a response was read from. Positions let a client order several responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    pub term: u64,
    pub node: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid; retrying does not help.
    Invalid,
    NotFound,
    /// The request conflicts with the current state, such as a finished job or a name in use.
    Conflict,
    Denied,
    /// No leader was reached in time. Retrying is safe.
    Unavailable,
    /// The controller is overloaded or the caller is rate-limited. Retry after a delay.
    Overloaded,
    Internal,
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read includes every write that was acknowledged before it began.
    #[default]
    Linearizable,
    /// The read uses the receiving controller's state, which may be out of date. Works without a leader.
    Stale,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubmitRequest {
    pub spec: JobSpec,
    pub user: UserName,
    pub key: IdempotencyKey,
    /// Reject the job if no current worker could ever run it.
    pub strict: bool,
    /// Validate the job without submitting it.
    pub dry_run: bool,
    /// `user` was given explicitly. With another user's token, the request fails instead of using the token's owner.
    pub user_is_meant: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submitted {
    /// `None` for a dry run.
    pub job_id: Option<JobId>,
    pub tasks: u64,
    /// Warnings for the submitter, such as that no worker could ever run the job.
    pub warnings: Vec<String>,
    /// The log position of the submission; `None` for a dry run.
    #[serde(skip)]
    pub at: Option<Position>,
}

/// Selects jobs. An unset field matches every job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobFilter {
    pub ids: Vec<JobId>,
    /// Jobs that match one of these states; see [`JobView::matches_state`].
    pub states: Vec<TaskState>,
    pub user: Option<String>,
    pub queue: Option<String>,
    /// A substring of the job name.
    pub name: Option<String>,
    /// Include finished jobs. Filtering by id or by a final state always includes them.
    pub finished: bool,
    /// Maximum number of jobs, newest first; 1 to 10,000.
    pub limit: u32,
    /// Only jobs older than this one. Pass the `next` of the previous page.
    pub before: Option<JobId>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobPage {
    pub jobs: Vec<JobView>,
    /// The cursor for the next page, if there is one.
    pub next: Option<JobId>,
}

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
    /// Whether the job has a task in `state`. `Completed` requires all tasks, because programs take that state for success.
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
    /// The job's first tasks, by index.
    pub task_list: Vec<TaskView>,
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
}

/// Selects tasks of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFilter {
    pub job: JobId,
    pub index: Option<u32>,
    pub states: Vec<TaskState>,
    pub limit: u32,
    /// Only tasks with a higher index.
    pub after: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPage {
    pub tasks: Vec<TaskView>,
    pub next: Option<u32>,
}

/// A job or one of its tasks, written as `12`, `12.3` or `12_3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetRef {
    Job(JobId),
    Task(TaskId),
}

impl FromStr for TargetRef {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<TargetRef, ParseIdError> {
        if text.contains(['.', '_']) {
            return text.parse().map(TargetRef::Task);
        }
        let expected = "a job (such as 12) or a task (such as 12.3)";
        let job = text.parse().map(TargetRef::Job);
        job.map_err(|_| ParseIdError { text: text.to_owned(), expected })
    }
}

impl fmt::Display for TargetRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TargetRef::Job(job) => job.fmt(f),
            TargetRef::Task(task) => task.fmt(f),
        }
    }
}

impl TargetRef {
    pub fn job(self) -> JobId {
        match self {
            TargetRef::Job(job) => job,
            TargetRef::Task(task) => task.job,
        }
    }
}

/// An action that a user can take on a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobAction {
    Cancel,
    Hold,
    Release,
    Requeue,
    SetPriority(u32),
    /// Cancels only the tasks in these states. Needs feature level 8.
    CancelInStates(StateSet),
}

impl JobAction {
    /// The action's name in audit records and permission errors.
    pub const fn description(self) -> &'static str {
        match self {
            JobAction::Cancel | JobAction::CancelInStates(_) => "cancel jobs",
            JobAction::Hold => "hold jobs",
            JobAction::Release => "release jobs",
            JobAction::Requeue => "requeue jobs",
            JobAction::SetPriority(_) => "update jobs",
        }
    }
}

/// A request to apply an action to a job or task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActRequest {
    pub target: TargetRef,
    pub action: JobAction,
    pub by: UserName,
    /// Idempotency key: the action is applied once per key. Without a key, as from older clients, every repeat is applied.
    pub key: Option<IdempotencyKey>,
}

/// Confirms that a job action was applied, now or by an earlier request with the same key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acted {
    /// The log position of the action.
    pub at: Option<Position>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerView {
    pub worker_id: String,
    pub name: String,
    pub address: String,
    /// READY, UNWELL (unhealthy: cannot start jobs), DRAINING (tasks are still running), DRAINED or SILENT (unreachable).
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
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerAction {
    Drain { reason: String },
    Resume,
    Forget,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GpuView {
    pub worker: String,
    pub device_id: String,
    pub uuid: String,
    pub model_name: String,
    pub total_memory_bytes: Bytes,
    /// VRAM that is neither allocated to a job nor used by foreign processes.
    pub available_memory_bytes: Bytes,
    pub compute_capability: Option<ComputeCapability>,
    /// HEALTHY, QUARANTINED or OFFLINE (the GPU's worker is unreachable).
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
    /// Whether VRAM shares are enforced on this GPU: ENFORCED, or UNENFORCED with the cause in `reason`.
    pub vram_guard: Option<String>,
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

/// Selects the period and grouping of a usage report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageFilter {
    /// Start of the period, rounded down to a quarter of an hour.
    pub since: Timestamp,
    /// End of the period, rounded up to a quarter of an hour. Defaults to now.
    pub until: Option<Timestamp>,
    pub by: UsageBy,
    pub user: Option<String>,
    /// Maximum number of rows, highest usage first; 1 to 10,000.
    pub limit: u32,
}

/// Resource usage by user, queue or job name.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct UsageReport {
    pub since_at: Timestamp,
    pub until_at: Timestamp,
    /// Attempts that ended before this time are not recorded. `None` if no finished attempt is recorded.
    pub known_since_at: Option<Timestamp>,
    pub by: UsageBy,
    pub rows: Vec<UsageRow>,
    /// The sum over all groups, including the `more` groups that are not in `rows`.
    pub total: Usage,
    pub more: u64,
    pub answered_by: u64,
    /// Unreachable controllers. The GPU utilization that they measured as leaders is missing from the report.
    pub unheard: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UsageRow {
    /// The user, queue or job name.
    pub name: String,
    #[serde(flatten)]
    pub usage: Usage,
}

/// Selects events. An unset field matches every event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub since: Option<Timestamp>,
    pub job: Option<JobId>,
    /// A worker name.
    pub worker: Option<String>,
    /// The job's owner, or the user who caused the event.
    pub user: Option<String>,
    /// Exclude job events.
    pub no_jobs: bool,
    /// Only events after this cursor, which is the `next` of the previous page. Without a cursor, the latest events are returned.
    pub after: Option<EventCursor>,
    /// Maximum number of events; 1 to 10,000.
    pub limit: u32,
    /// Long-poll timeout: how long to wait for a matching event.
    pub patience: Duration,
    /// Return only the receiving controller's audit records, which are not replicated.
    pub own: bool,
}

/// A position in the event stream: in the replicated log (`log`), and in each controller's audit log (`own`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventCursor {
    /// The index of a log entry, and the number of the event within that entry.
    pub log: (u64, u32),
    pub own: BTreeMap<u64, u64>,
}

/// A page of events, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EventPage {
    pub events: Vec<EventView>,
    #[serde(skip)]
    pub next: EventCursor,
    /// Events before this time may have been discarded.
    pub known_since_at: Timestamp,
    pub answered_by: u64,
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
    /// A one-line description.
    pub text: String,
}

/// Formats the cursor like `70000.2/1:17/3:4`.
impl fmt::Display for EventCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.log.0, self.log.1)?;
        self.own.iter().try_for_each(|(node, number)| write!(f, "/{node}:{number}"))
    }
}

impl FromStr for EventCursor {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<EventCursor, ParseIdError> {
        let read = || {
            let mut parts = text.split('/');
            let (entry, number) = parts.next()?.split_once('.')?;
            let own = parts.map(|part| {
                let (node, number) = part.split_once(':')?;
                Some((node.parse().ok()?, number.parse().ok()?))
            });
            let log = (entry.parse().ok()?, number.parse().ok()?);
            Some(EventCursor { log, own: own.collect::<Option<_>>()? })
        };
        let expected = "an event cursor (such as 70000.2/1:17)";
        read().ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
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
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    pub cluster_id: String,
    /// The controller that answered.
    pub answered_by: u64,
    pub leader: Option<u64>,
    pub term: u64,
    /// The cluster generation: 2 or more after a recovery from quorum loss.
    pub generation: u64,
    /// The last log entry of the controller that answered.
    pub last_log: Option<u64>,
    /// The term of the entry `last_log`. Older versions do not report it.
    pub last_log_term: Option<u64>,
    /// The cluster's feature level. It rises when all members support a higher one.
    pub feature_level: u32,
    pub members: Vec<MemberView>,
    /// The reason why the responding controller has not joined a cluster yet. `members` then lists its configured peers.
    pub waits_for: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    pub id: u64,
    pub address: String,
    /// LEADER, VOTER or LEARNER.
    pub role: String,
    /// Whether the member responded to a probe just now.
    pub reachable: Option<bool>,
    /// The last log entry known to be replicated to the member. Only the leader reports this field and `lag`.
    pub matched: Option<u64>,
    pub lag: Option<u64>,
    pub applied: Option<u64>,
    /// Hash of the state at `applied`.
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
pub enum MemberAction {
    /// Adds a learner, which receives the log but does not vote.
    Add {
        id: u64,
        address: String,
    },
    /// Promotes a learner that has caught up to a voter.
    Promote {
        id: u64,
    },
    /// Changes the address of a controller.
    Move {
        id: u64,
        address: String,
    },
    Remove {
        id: u64,
    },
    /// Promotes the caught-up learner `new`, and removes `old` permanently.
    Replace {
        old: u64,
        new: u64,
    },
    /// Transfers leadership to the given voter, or to the voter with the least lag.
    TransferLeader {
        to: Option<u64>,
    },
}

/// Selects a range of a task's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRequest {
    pub task: TaskId,
    /// The attempt number. Defaults to the latest attempt.
    pub attempt: Option<u32>,
    /// The index of the node in a multi-node job.
    pub node: u32,
    /// The rank in a distributed job. Overrides `node`.
    pub rank: Option<u32>,
    /// Keep streaming new output until the attempt finishes.
    pub follow: bool,
    /// Start this many lines before the end.
    pub tail: Option<u64>,
    /// Bytes to skip, to resume a broken stream.
    pub from: u64,
    /// Include the time at which each line was written.
    pub times: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogChunk {
    pub attempt: AttemptId,
    /// The offset of `bytes` in the whole output.
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// Bytes before `offset` that were dropped to keep the output within its limit.
    pub dropped: u64,
    /// Timestamps in offset order, if they were requested.
    pub times: Vec<Printed>,
}

/// The time at which output was written. Applies from offset `from` up to the next mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Printed {
    pub from: u64,
    pub at: Timestamp,
}

/// The response of [`Api::wait`]: the current state of the jobs.
#[derive(Clone, Debug, PartialEq)]
pub struct WaitAnswer {
    pub jobs: Vec<JobView>,
    /// Whether all the jobs have finished.
    pub done: bool,
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let kind = match &rejection {
            Rejection::UnknownJob(_)
            | Rejection::UnknownTask(..)
            | Rejection::UnknownWorker(_)
            | Rejection::UnknownBooking(_)
            | Rejection::UnknownToken(_) => ErrorKind::NotFound,
            Rejection::TokenSpent(_) | Rejection::QueueOfOthers { .. } => ErrorKind::Denied,
            Rejection::UnknownQueue(_)
            | Rejection::QueueClosed(_)
            | Rejection::UnknownDependency(_)
            | Rejection::BookingInThePast => ErrorKind::Invalid,
            Rejection::KeyReused { .. }
            | Rejection::JobFinished(_)
            | Rejection::NothingToRequeue(_)
            | Rejection::BeingCancelled(_)
            | Rejection::DependencyNotSatisfied { .. }
            | Rejection::StaleEpoch(_)
            | Rejection::StaleAttempt(_)
            | Rejection::NoSuchPart(..)
            | Rejection::TaskNotQueued(_)
            | Rejection::NoRoom { .. }
            | Rejection::WorkerNotReady(_)
            | Rejection::AtMaxRunning(_)
            | Rejection::NameTaken(_)
            | Rejection::WorkerConnected(_)
            | Rejection::WorkerNotSilent(_)
            | Rejection::GpuClaimed(_)
            | Rejection::WorkerEstranged(_)
            | Rejection::InDoubt(_)
            | Rejection::NotPreemptible(_)
            | Rejection::NoRoomForFiles { .. }
            | Rejection::FilesGone(_)
            | Rejection::TokenNameTaken(_)
            | Rejection::TooManyTokens(_)
            | Rejection::StaleFeatureLevel(_) => ErrorKind::Conflict,
        };
        ApiError::new(kind, rejection.to_string())
    }
}

impl ApiError {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        ApiError { kind, message: message.into(), at: None }
    }

    pub fn at(self, at: Position) -> Self {
        ApiError { at: Some(at), ..self }
    }
}

/// Everything a client may ask. A controller implements it with its state, `Client` by
/// asking a controller; so a follower that forwards is the one implementing it through the other.
pub trait Api: Send + Sync + 'static {
    /// Where the controllers are. Every answer tells it: those that a client was given may all be gone one day.
    fn members(&self) -> Vec<String> {
        Vec::new()
    }
    /// For what an interface keeps by itself, and asks nobody else for.
    ///
    /// # Errors
    /// `Denied`: the caller has a lesser role.
    fn allows(&self, _needed: Role, _what: &str) -> Result<(), ApiError> {
        Ok(())
    }
    fn submit(&self, request: SubmitRequest) -> Answer<Submitted>;
    fn jobs(&self, filter: JobFilter, consistency: Consistency) -> Answer<JobPage>;
    fn job(&self, id: JobId, consistency: Consistency) -> Answer<JobDetail>;
    fn tasks(&self, filter: TaskFilter, consistency: Consistency) -> Answer<TaskPage>;
    fn explain(&self, target: TargetRef, consistency: Consistency) -> Answer<Explanation>;
    fn act_once(&self, request: ActRequest) -> Answer<Acted>;
    /// [`Api::act_once`], under a key that nobody used before.
    fn act(&self, target: TargetRef, action: JobAction, by: UserName) -> Answer<Acted> {
        self.act_once(ActRequest { target, action, by, key: Some(new_key()) })
    }
    /// Answers when all of the jobs are over, or after `patience` (at most a minute) with how they stand.
    fn wait(&self, jobs: Vec<JobId>, timeout: Duration) -> Answer<WaitAnswer>;
    fn logs(&self, request: LogRequest) -> Answer<LogStream>;
    fn workers(&self, consistency: Consistency) -> Answer<Vec<WorkerView>>;
    /// `worker` is a name or an id (`w3`).
    fn act_on_worker(&self, worker: String, action: WorkerAction) -> Answer<()>;
    fn gpus(&self, consistency: Consistency) -> Answer<Vec<GpuView>>;
    fn queues(&self, consistency: Consistency) -> Answer<Vec<QueueView>>;
    fn put_queue(&self, name: String, queue: Queue) -> Answer<()>;
    fn rules(&self, consistency: Consistency) -> Answer<Rules>;
    fn change_rules(&self, change: RuleChange) -> Answer<()>;
    fn tokens(&self, consistency: Consistency) -> Answer<Vec<TokenView>>;
    fn change_tokens(&self, change: TokenChange) -> Answer<()>;
    fn usage(&self, filter: UsageFilter, consistency: Consistency) -> Answer<UsageReport>;
    /// Answers as soon as there is something to tell, or after `patience` with nothing.
    fn events(&self, filter: EventFilter, consistency: Consistency) -> Answer<EventPage>;
    fn status(&self, consistency: Consistency) -> Answer<StatusView>;
    fn cluster(&self) -> Answer<ClusterView>;
    fn act_on_members(&self, action: MemberAction) -> Answer<()>;
    /// A backup of what the asked controller has applied, as the bytes of its file.
    fn backup(&self) -> Answer<BackupStream>;
}

pub fn new_key() -> IdempotencyKey {
    IdempotencyKey::new(Uuid::new_v4().to_string())
}

/// The future that every call returns. It is boxed so that [`Api`] can be a trait object.
pub type Answer<T> = futures::future::BoxFuture<'static, Result<T, ApiError>>;
pub type BackupStream = BoxStream<'static, Result<bytes::Bytes, ApiError>>;
pub type LogStream = BoxStream<'static, Result<LogChunk, ApiError>>;
