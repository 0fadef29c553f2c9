//! What clients may ask and what they are answered, in plain types. The same objects, with the same field names, are
//! the JSON of the CLI and of the REST interface; how they travel over gRPC is `convert`'s business.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{
    AttemptId, Bytes, ComputeCapability, Confinement, Explanation, Grant, IdempotencyKey, JobId,
    JobSpec, MilliCpus, ParseIdError, Queue, Role, RuleChange, Rules, StateSet, TaskId, TaskState,
    Timestamp, TokenChange, TokenName, Usage, UsageBy, UserName, WaitReason,
};

use crate::state::Rejection;

/// Why a request was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub kind: ErrorKind,
    /// One line for a person: what was wrong, where, and what would be right.
    pub message: String,
    /// Which state said so, where one did.
    pub at: Option<Position>,
}

/// Of which state an answer tells: the one that a controller had after this entry of the log. So whoever has several
/// answers can tell in which order their states were.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    pub term: u64,
    pub node: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request itself is wrong; asking again changes nothing.
    Invalid,
    NotFound,
    /// It does not fit the present state (already finished, name taken, …).
    Conflict,
    Denied,
    /// No leader could be reached in time; asking again may help, and is safe.
    Unavailable,
    /// Too much at once; ask again a little later.
    Overloaded,
    Internal,
}

/// Whether an answer must be the latest one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Nothing that was acknowledged before the question is missing.
    #[default]
    Linearizable,
    /// Whatever the asked controller knows, which may be old; works without a leader.
    Stale,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubmitRequest {
    pub spec: JobSpec,
    pub user: UserName,
    pub key: IdempotencyKey,
    /// Refuse what no present worker could ever run.
    pub strict: bool,
    /// Check and explain only.
    pub dry_run: bool,
    /// Somebody asked for this user by name: a token of another one is no reason to take that one instead.
    pub user_is_meant: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submitted {
    /// `None` for a dry run.
    pub job_id: Option<JobId>,
    pub tasks: u64,
    /// What a person should know at once, such as that no worker could ever run it.
    pub warnings: Vec<String>,
    /// The entry that holds the submission; `None` for a dry run.
    #[serde(skip)]
    pub at: Option<Position>,
}

/// Which jobs; everything left out matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobFilter {
    pub ids: Vec<JobId>,
    /// Jobs that match one of these states; see [`JobView::matches_state`].
    pub states: Vec<TaskState>,
    pub user: Option<String>,
    pub queue: Option<String>,
    /// Part of the name.
    pub name: Option<String>,
    /// Also jobs that are over. Asking by id or by a final state includes them anyway.
    pub finished: bool,
    /// At most so many, newest first; 1 to 10,000.
    pub limit: u32,
    /// Only jobs older than this one: the `next` of the page before.
    pub before: Option<JobId>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobPage {
    pub jobs: Vec<JobView>,
    /// Where the next page starts, if there is one.
    pub next: Option<JobId>,
}

/// A job as a person sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobView {
    pub job_id: JobId,
    pub name: String,
    pub user: UserName,
    pub queue: String,
    pub status: TaskState,
    /// While it waits.
    pub reason: Option<WaitReason>,
    pub priority: u32,
    pub submitted_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub completed_at: Option<Timestamp>,
    pub tasks: TaskCountsView,
    /// Of each node.
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// Of all nodes together, as in a job file.
    pub gpus: u32,
    pub gpus_per_node: u32,
    pub nodes: u32,
    pub is_array: bool,
    /// Names of the workers that run it now; the first few of a large array.
    pub workers: Vec<String>,
    /// How its first failing task ended.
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

/// Everything about one job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobDetail {
    #[serde(flatten)]
    pub job: JobView,
    pub spec: JobSpec,
    pub waits_for: Vec<JobId>,
    pub held_by: Option<UserName>,
    /// The first tasks, started ones first.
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

/// Which tasks of a job.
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

/// One job, or one task of it, as people write it: `12`, `12.3`, `12_3`.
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

/// What a person does to jobs.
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

/// Something that is to be done to a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActRequest {
    pub target: TargetRef,
    pub action: JobAction,
    pub by: UserName,
    /// Under one key it is done once, however often it is asked for. What is asked for without one, as programs of before do,
    /// is done as often as it is asked for.
    pub key: Option<IdempotencyKey>,
}

/// It is done, or was done before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acted {
    /// The entry that holds the action.
    pub at: Option<Position>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerView {
    pub worker_id: String,
    pub name: String,
    pub address: String,
    /// READY, UNWELL (it can start nothing for now), DRAINING (its tasks may end), DRAINED, SILENT.
    pub status: String,
    /// Why it is not READY.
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
    /// How long ago the leader heard from it, in milliseconds; `None` when it never did.
    pub heard_ms_ago: Option<u64>,
    /// How it holds its jobs to what they asked for; `None` when the leader was not told.
    pub confinement: Option<Confinement>,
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
    /// What a job can get: no other has it, and nobody else uses it.
    pub available_memory_bytes: Bytes,
    pub compute_capability: Option<ComputeCapability>,
    /// HEALTHY, QUARANTINED or OFFLINE (its worker is silent).
    pub state: String,
    pub reason: Option<String>,
    /// The attempts that hold it.
    pub held_by: Vec<String>,
    /// As the driver says; `None` where there is none, or it does not answer.
    pub used_memory_bytes: Option<Bytes>,
    /// The part of it that no job accounts for.
    pub foreign_memory_bytes: Option<Bytes>,
    pub utilization_percent: Option<u32>,
    pub temperature_celsius: Option<u32>,
    pub power_watts: Option<u32>,
    /// Whether jobs are held to their shares of it: ENFORCED, or UNENFORCED for the reason given.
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

/// Of a token, what may be shown: nobody can tell the token itself any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    pub name: TokenName,
    #[serde(flatten)]
    pub grant: Grant,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
}

/// Of which time, and whose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageFilter {
    /// To a quarter of an hour, as is the next.
    pub since: Timestamp,
    /// Up to now unless said.
    pub until: Option<Timestamp>,
    pub by: UsageBy,
    pub user: Option<String>,
    /// At most so many rows, those with most first; 1 to 10,000.
    pub limit: u32,
}

/// Who held how much.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct UsageReport {
    pub since_at: Timestamp,
    pub until_at: Timestamp,
    /// Nothing is known of what ended before this; `None`: of nothing that has ended.
    pub known_since_at: Option<Timestamp>,
    pub by: UsageBy,
    pub rows: Vec<UsageRow>,
    /// Of all rows, and how many were left out.
    pub total: Usage,
    pub more: u64,
    pub answered_by: u64,
    /// The controllers that did not say what they measured while they led.
    pub unheard: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UsageRow {
    /// Of the user, the queue or the jobs.
    pub name: String,
    #[serde(flatten)]
    pub usage: Usage,
}

/// Which of what happened; everything left out matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub since: Option<Timestamp>,
    pub job: Option<JobId>,
    /// By name.
    pub worker: Option<String>,
    /// Whose job it was, or who asked for it.
    pub user: Option<String>,
    /// Leave out what became of jobs.
    pub no_jobs: bool,
    /// Only what came later: the `next` of the page before. Without one the latest are told.
    pub after: Option<EventCursor>,
    /// 1 to 10,000.
    pub limit: u32,
    /// So long it may take until there is something to tell.
    pub patience: Duration,
    /// Only what nobody else knows of: who asked this controller for what.
    pub own: bool,
}

/// Up to where somebody was told what happened: in the log that all controllers share, and of what only some know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventCursor {
    /// The entry, and which of the things that it caused.
    pub log: (u64, u32),
    pub own: BTreeMap<u64, u64>,
}

/// What happened, in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EventPage {
    pub events: Vec<EventView>,
    #[serde(skip)]
    pub next: EventCursor,
    /// Of what was before, the controller may have forgotten some.
    pub known_since_at: Timestamp,
    pub answered_by: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventView {
    pub happened_at: Timestamp,
    /// In a word: SUBMITTED, STARTED, ENDED, COMPLETED, WORKER_SILENT, GPU_QUARANTINED, LEADER, …
    pub event: String,
    pub job_id: Option<JobId>,
    /// The names of those that it happened on.
    pub workers: Vec<String>,
    /// Whose job it was.
    pub user: Option<UserName>,
    /// Who asked for it, where that is known.
    pub by: Option<String>,
    /// In a line.
    pub text: String,
}

/// `70000.2/1:17/3:4`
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
        let expected = "where a page of events ended (such as 70000.2/1:17)";
        read().ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
}

/// The cluster at a glance.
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
    /// 2 and more for a cluster that was recovered from a lost majority.
    pub generation: u64,
    /// The last log entry of the controller that answered.
    pub last_log: Option<u64>,
    /// The term of that entry; older versions do not say.
    pub last_log_term: Option<u64>,
    /// What the log and the state may say; it rises when all members understand more.
    pub feature_level: u32,
    pub members: Vec<MemberView>,
    /// What the controller that answered waits for, where it belongs to no cluster yet. Its members are those that it was told of.
    pub waits_for: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    pub id: u64,
    pub address: String,
    /// LEADER, VOTER or LEARNER.
    pub role: String,
    /// Whether it answered just now.
    pub reachable: Option<bool>,
    /// The last log entry it is known to have, and how many it lacks; only the leader knows.
    pub matched: Option<u64>,
    pub lag: Option<u64>,
    pub applied: Option<u64>,
    /// Hash of the state at `applied`.
    pub state_hash: Option<String>,
    pub version: Option<String>,
    /// The highest that it understands.
    pub feature_level: Option<u32>,
}

impl ClusterView {
    /// Who would lead next: a voter that is there, and lacks least of the log.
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
    /// Whether it is there, and lacks fewer than `few` entries as far as the leader knows.
    pub fn has_caught_up(&self, few: u64) -> bool {
        self.reachable == Some(true) && self.lag.is_some_and(|lag| lag < few)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberAction {
    /// As a learner, which is sent everything and does not vote yet.
    Add {
        id: u64,
        address: String,
    },
    /// Lets a learner that has caught up vote.
    Promote {
        id: u64,
    },
    /// The same controller is at another address from now on.
    Move {
        id: u64,
        address: String,
    },
    Remove {
        id: u64,
    },
    /// Lets a learner that has caught up vote in the place of `old`, which goes for good.
    Replace {
        old: u64,
        new: u64,
    },
    /// To the one named, or to the most caught-up.
    TransferLeader {
        to: Option<u64>,
    },
}

/// Which part of whose output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRequest {
    pub task: TaskId,
    /// The latest one unless said.
    pub attempt: Option<u32>,
    /// For gangs; the first one unless said.
    pub node: u32,
    /// Of a distributed job; says the node as well.
    pub rank: Option<u32>,
    /// Go on as it is written, until the attempt is over.
    pub follow: bool,
    /// Only the last so many lines, to begin with.
    pub tail: Option<u64>,
    /// Bytes to skip, to resume a broken stream.
    pub from: u64,
    /// Say when it was printed.
    pub times: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogChunk {
    pub attempt: AttemptId,
    /// Where in the whole output `bytes` starts.
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// Bytes before `offset` that were dropped to keep the output within its limit.
    pub dropped: u64,
    /// In order, where they were asked for.
    pub times: Vec<Printed>,
}

/// What lies from this offset on, up to the next such, was printed at this time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Printed {
    pub from: u64,
    pub at: Timestamp,
}

/// Answers of `wait`: how the jobs stand.
#[derive(Clone, Debug, PartialEq)]
pub struct WaitAnswer {
    pub jobs: Vec<JobView>,
    /// Whether all of them are over.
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
    fn wait(&self, jobs: Vec<JobId>, patience: Duration) -> Answer<WaitAnswer>;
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

/// What every call returns: boxed, so that a controller can choose at run time who answers.
pub type Answer<T> = futures::future::BoxFuture<'static, Result<T, ApiError>>;
pub type BackupStream = BoxStream<'static, Result<bytes::Bytes, ApiError>>;
pub type LogStream = BoxStream<'static, Result<LogChunk, ApiError>>;
