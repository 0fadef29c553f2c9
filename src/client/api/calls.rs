//! The declaration of every API call, followed by the request and response types of individual calls.

use std::sync::Arc;
use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use futures::{TryFutureExt as _, stream::BoxStream};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::blob::Blobs;
use super::declare::{Answer, CallInfo, CallKind, Consistency, Routing, interrupt};
use super::error::{ApiError, ErrorKind, Position};
use super::metrics::{JobUsageFilter, JobUsageReport, MetricsFilter, MetricsReport};
use super::notify::{DestinationView, printable_name};
use super::output_files::{OutputFilter, OutputReport, StoreProgress, StoreRequest};
use super::records::{RecordFilter, RecordPage};
use super::results::{CurveFilter, TaskCurves};
use super::secret::{SecretOwner, SecretValue, SecretView};
use super::stream::{Duplex, StreamRequest};
use super::update::{UpdateRequest, Updated};
use super::utilization::{UtilizationFilter, UtilizationReport};
use super::views::{
    BlobView, ClusterView, EventView, GpuView, JobDetail, JobView, LogChunk, QueueView, StatusView,
    StorageUsage, TaskView, TokenView, UsageReport, WorkerView,
};
use drigs_core::model::{
    BlobKey, BlobKind, Dataset, DestinationSettings, Explanation, IdempotencyKey, JobId, JobSpec,
    NewDataset, ParseIdError, Queue, Role, RuleChange, Rules, Standings, StateSet, TaskId,
    TaskState, Timestamp, TokenChange, TokenName, UsageBy, UserName,
};
use drigs_core::state::Target;

declare_calls! {
    /// Submits a job. Repeating the request with the same idempotency key returns the same job.
    Unary Submit for User: fn submit(request: SubmitRequest) -> Submitted {
        CallInfo::write(SubmitRequest::ACTION, &request.spec.name)
    }

    /// Submits up to [`SubmitRequest::MAX_BATCH`] jobs in order, and returns the outcome of each. If the call itself fails, some
    /// jobs may exist; repeat it with the same idempotency keys.
    Unary SubmitBatch for User: fn submit_batch(requests: Vec<SubmitRequest>) -> Vec<Result<Submitted, ApiError>> {
        CallInfo::write(SubmitRequest::ACTION, format!("{} jobs", requests.len()))
    }

    Unary ListJobs for Viewer: fn jobs(filter: JobFilter, consistency: Consistency) -> JobPage {
        CallInfo::read("list jobs", consistency)
    }

    /// Returns a job with its spec. The submitter's environment is shown only to the job's owner and to admins.
    Unary GetJob for Viewer: fn job(id: JobId, consistency: Consistency) -> JobDetail {
        CallInfo::read("inspect jobs", consistency)
    }

    Unary ListTasks for Viewer: fn tasks(filter: TaskFilter, consistency: Consistency) -> TaskPage {
        CallInfo::read("list tasks", consistency)
    }

    /// Lists many jobs at once, each with its settings and its tasks.
    Unary ListRecords for Viewer: fn records(filter: RecordFilter, consistency: Consistency) -> RecordPage {
        CallInfo::read("list jobs", consistency)
    }

    /// Explains why a job or task is waiting, or how it ended.
    Unary Explain for Viewer: fn explain(target: TargetRef, consistency: Consistency) -> Explanation {
        CallInfo::read("explain jobs", consistency)
    }

    /// Cancels, holds, releases, requeues or reprioritizes a job. A repeated request with the same idempotency key has no further
    /// effect.
    Unary ActOnJob for User: fn act_once(request: ActRequest) -> Acted {
        CallInfo {
            owned_job: Some(request.target.job()),
            idempotent: request.key.is_some(),
            ..CallInfo::write(request.action.description(), request.target)
        }
    }

    /// Changes the settings of an unfinished job. A repeated request with the same idempotency key has no further effect.
    Unary UpdateJob for User: fn update_job(request: UpdateRequest) -> Updated {
        let write = CallInfo::write("update jobs", request.job);
        CallInfo { owned_job: Some(request.job), read_barrier: true, ..write }
    }

    /// Returns when all the jobs have finished, or after `timeout` (at most a minute) with their current state.
    LongPoll Wait for Viewer: fn wait(jobs: Vec<JobId>, timeout: Duration) -> WaitAnswer {
        let read = CallInfo::read("wait for jobs", &Consistency::Linearizable);
        CallInfo { poll_timeout: *timeout, ..read }
    }

    /// Streams a task's output.
    Stream ReadLog for Viewer: fn logs(request: LogRequest) -> LogStream {
        CallInfo::read("read logs", &Consistency::Linearizable)
    }

    Unary ListWorkers for Viewer: fn workers(consistency: Consistency) -> Vec<WorkerView> {
        CallInfo::read("list workers", consistency)
    }

    /// Drains or resumes a worker, or removes it from the cluster. The worker is given by name or by id, such as `w3`.
    Unary ActOnWorker for Admin: fn act_on_worker(worker: String, action: WorkerAction) -> () {
        let action = match action {
            WorkerAction::Drain { .. } => "drain workers",
            WorkerAction::Resume => "resume workers",
            WorkerAction::Forget => "forget workers",
        };
        CallInfo { read_barrier: true, ..CallInfo::write(action, worker) }
    }

    Unary ListGpus for Viewer: fn gpus(consistency: Consistency) -> Vec<GpuView> {
        CallInfo::read("list GPUs", consistency)
    }

    /// Lists the services (jobs that answer HTTP requests) and the gateways (reverse proxies) that reach them. Works without a
    /// leader.
    Unary ListServices for Viewer: fn services(consistency: Consistency) -> super::services::ServiceList {
        let routing = if *consistency == Consistency::Stale { Routing::Local } else { Routing::PreferLeader };
        CallInfo { routing, ..CallInfo::read("list services", &Consistency::Stale) }
    }

    /// For controllers: tells the leader about one gateway's requests to the services that sleep.
    Unary ReportTraffic for Admin: fn report_traffic(report: super::services::TrafficReport) -> () {
        CallInfo { audit_target: None, ..CallInfo::write("report traffic", "") }
    }

    Unary ListQueues for Viewer: fn queues(consistency: Consistency) -> Vec<QueueView> {
        CallInfo::read("list queues", consistency)
    }

    /// Creates or replaces a queue.
    Unary PutQueue for Admin: fn put_queue(name: String, queue: Queue) -> () {
        CallInfo::write("change queues", name)
    }

    /// Deletes a queue that has no unfinished jobs.
    Unary DeleteQueue for Admin: fn delete_queue(name: String) -> () {
        CallInfo::write("delete queues", name)
    }

    /// Returns the scheduling policy, the user quotas and the reservations.
    Unary GetRules for Viewer: fn rules(consistency: Consistency) -> Rules {
        CallInfo::read("read the policy", consistency)
    }

    Unary ChangeRules for Admin: fn change_rules(change: RuleChange) -> () {
        match change {
            RuleChange::Policy(policy) => CallInfo::write("change the policy", policy),
            RuleChange::Set(setting) => CallInfo::write("change settings", setting),
            RuleChange::User { name, .. } => CallInfo::write("change quotas", name),
            RuleChange::Book { name, .. } | RuleChange::Unbook { name } => {
                CallInfo::write("change reservations", name)
            }
        }
    }

    Unary ListTokens for Admin: fn tokens(consistency: Consistency) -> Vec<TokenView> {
        CallInfo::read("list tokens", consistency)
    }

    Unary ChangeTokens for Admin: fn change_tokens(change: TokenChange) -> () {
        match change {
            TokenChange::Create { name, .. } => CallInfo::write("create tokens", name),
            TokenChange::Revoke { name } => CallInfo::write("revoke tokens", name),
            TokenChange::Enrol { worker, .. } => {
                CallInfo::write("let workers in", TokenName::of_worker(*worker))
            }
        }
    }

    /// Lists a job's files, artifacts, checkpoints and logs in the blob store.
    Unary ListBlobs for Viewer: fn list_blobs(filter: BlobFilter, consistency: Consistency) -> BlobPage {
        CallInfo { owned_job: Some(filter.job), ..CallInfo::read("list stored data", consistency) }
    }

    /// Deletes a finished job's stored data of one kind, or of all kinds.
    Slow DeleteBlobs for User: fn delete_blobs(job: JobId, kind: Option<BlobKind>) -> () {
        CallInfo { owned_job: Some(*job), ..CallInfo::write("delete stored data", job) }
    }

    /// Returns the storage use of each user who has stored data or an individual quota.
    Unary ListStorageUsage for Viewer: fn storage_usage(consistency: Consistency) -> Vec<StorageUsage> {
        CallInfo::read("read storage usage", consistency)
    }

    /// Returns how many jobs would lose their stored data at once under this retention period, and its size in bytes.
    Unary PreviewRetention for Admin: fn preview_retention(retention: Duration) -> (u64, u64) {
        CallInfo::read("change settings", &Consistency::Linearizable)
    }

    /// Asks the workers of a job's attempts for their output files.
    Slow ListOutput for User: fn output_files(filter: OutputFilter) -> OutputReport {
        CallInfo { owned_job: Some(filter.job), ..CallInfo::read("list output files", &Consistency::Linearizable) }
    }

    /// Stores output files of a job's ended attempts. The work goes on while the call is repeated.
    Slow StoreOutput for User: fn store_output(request: StoreRequest) -> StoreProgress {
        CallInfo { owned_job: Some(request.job), ..CallInfo::read("store output files", &Consistency::Linearizable) }
    }

    Unary ListSecrets for User: fn secrets(owner: SecretOwner, consistency: Consistency) -> Vec<SecretView> {
        CallInfo::read("list secrets", consistency)
    }

    /// Creates or replaces a secret. No call returns its value.
    Unary SetSecret for User: fn set_secret(owner: SecretOwner, name: String, value: SecretValue) -> () {
        CallInfo { read_barrier: true, ..CallInfo::write("set secrets", owner.audit_target(name)) }
    }

    Unary DeleteSecret for User: fn delete_secret(owner: SecretOwner, name: String) -> () {
        CallInfo::write("delete secrets", owner.audit_target(name))
    }

    /// Replaces the key that encrypts secrets, and deletes the secrets of all users.
    Slow ResetSecretKey for Admin: fn reset_secret_key() -> () {
        CallInfo { read_barrier: true, ..CallInfo::write("reset the secrets key", "") }
    }

    /// Sets cluster time back to the voters' clocks, if it is ahead of them.
    Unary ResetTime for Admin: fn reset_time() -> () {
        CallInfo { read_barrier: true, ..CallInfo::write("set the time back", "") }
    }

    /// Lists the versions of the owner's datasets, and of those that other users have shared.
    Unary ListDatasets for User: fn datasets(owner: SecretOwner, consistency: Consistency) -> Vec<Dataset> {
        CallInfo::read("list datasets", consistency)
    }

    /// Creates the next version of a dataset. A repeated request with the same idempotency key returns the same version.
    Unary CreateDataset for User: fn create_dataset(owner: SecretOwner, dataset: NewDataset) -> Dataset {
        CallInfo::write("create datasets", format!("{}/{}", owner.user, dataset.name))
    }

    /// Deletes one version of a dataset, or all of them.
    Unary DeleteDataset for User: fn delete_dataset(owner: SecretOwner, name: String, version: Option<u32>) -> () {
        CallInfo::write("delete datasets", format!("{}/{name}", owner.user))
    }

    /// Cancels those of up to [`MAX_CANCELLED`] jobs that belong to `owner`, and returns the ones that were unfinished.
    Unary CancelJobs for User: fn cancel_jobs(owner: UserName, jobs: Vec<JobId>, by: UserName) -> Vec<JobId> {
        CallInfo::write(JobAction::Cancel.description(), format!("{} jobs of {owner}", jobs.len()))
    }

    /// Grants a user read access to a job, or revokes it. The name `*` stands for everyone.
    Unary SetReader for User: fn set_reader(job: JobId, reader: UserName, allow: bool) -> () {
        let action = if *allow { "grant access to jobs" } else { "revoke access to jobs" };
        let write = CallInfo::write(action, format!("{job} for {reader}"));
        CallInfo { owned_job: Some(*job), read_barrier: true, ..write }
    }

    /// Deletes everything that a user without unfinished jobs owns.
    Unary RemoveUser for Admin: fn remove_user(user: UserName) -> () {
        CallInfo::write("remove users", user)
    }

    /// Returns the names of the connected workers on which the jobs of `user` would run under a person's account.
    Unary FindAccounts for Admin: fn find_accounts(user: UserName) -> Vec<String> {
        CallInfo::read("look up accounts", &Consistency::Linearizable)
    }

    /// Returns the peak memory, CPU time, peak VRAM and GPU utilization of a job's attempts.
    Unary GetMetrics for Viewer: fn metrics(filter: MetricsFilter, consistency: Consistency) -> MetricsReport {
        CallInfo::read("read job metrics", consistency)
    }

    /// Returns the curves that the lines in the results files of some tasks form.
    Slow GetCurves for Viewer: fn curves(filter: CurveFilter) -> Vec<TaskCurves> {
        CallInfo::read("read curves", &Consistency::Linearizable)
    }

    Unary GetJobUsage for Viewer: fn job_usage(filter: JobUsageFilter, consistency: Consistency) -> JobUsageReport {
        CallInfo::read("read usage", consistency)
    }

    /// Returns the fair-share standings of queues and users.
    Unary GetShares for Viewer: fn shares(consistency: Consistency) -> Standings {
        CallInfo::read("read the fair shares", consistency)
    }

    /// Lists the webhooks and mail servers that receive notifications.
    Unary ListDestinations for Admin: fn destinations(consistency: Consistency) -> Vec<DestinationView> {
        CallInfo::read("list destinations", consistency)
    }

    /// Creates or replaces a notification destination. No call returns its URL.
    Unary SetDestination for Admin: fn set_destination(name: String, settings: DestinationSettings, url: SecretValue) -> () {
        CallInfo { read_barrier: true, ..CallInfo::write("set destinations", printable_name(name)) }
    }

    Unary DeleteDestination for Admin: fn delete_destination(name: String) -> () {
        CallInfo { read_barrier: true, ..CallInfo::write("delete destinations", printable_name(name)) }
    }

    /// Sends a test notification to a webhook or mail server, and fails unless it is accepted. For mail, `to` is the recipient.
    Slow TestDestination for Admin: fn test_destination(name: String, to: Option<String>) -> () {
        CallInfo { read_barrier: true, ..CallInfo::write("test destinations", printable_name(name)) }
    }

    Unary GetUsage for Viewer: fn usage(filter: UsageFilter, consistency: Consistency) -> UsageReport {
        CallInfo::read("read usage", consistency)
    }

    /// Returns cluster events as soon as one matches the filter, or an empty page when the filter's timeout expires.
    LongPoll GetEvents for Viewer: fn events(filter: EventFilter, consistency: Consistency) -> EventPage {
        let read = CallInfo::read("list events", consistency);
        CallInfo { poll_timeout: filter.patience, ..read }
    }

    /// Returns the cluster's load over time. Works without a leader. A stale read returns only the samples that the answering
    /// controller recorded.
    Unary GetUtilization for Viewer: fn utilization(filter: UtilizationFilter, consistency: Consistency) -> UtilizationReport {
        CallInfo::read("read utilization", &Consistency::Stale)
    }

    Unary GetStatus for Viewer: fn status(consistency: Consistency) -> StatusView {
        CallInfo::read("read the status", consistency)
    }

    /// Returns the Raft membership. Works without a leader, but only the leader reports replication progress.
    Unary GetCluster for Viewer: fn cluster() -> ClusterView {
        let read = CallInfo::read("list controllers", &Consistency::Stale);
        CallInfo { routing: Routing::PreferLeader, ..read }
    }

    /// Changes the Raft membership, or transfers leadership.
    Slow ActOnMembers for Admin: fn act_on_members(action: MemberAction) -> () {
        let target = match action {
            MemberAction::Add { id, address } => format!("add {id} at {address}"),
            MemberAction::Promote { id } => format!("promote {id}"),
            MemberAction::Move { id, address } => format!("move {id} to {address}"),
            MemberAction::Remove { id } => format!("remove {id}"),
            MemberAction::Replace { old, new } => format!("replace {old} by {new}"),
            MemberAction::TransferLeader { .. } => String::from("transfer the leadership"),
        };
        CallInfo { read_barrier: true, ..CallInfo::write("change the controllers", target) }
    }

    /// Streams a backup file of the receiving controller's applied state. The call is audited, because a backup contains
    /// all cluster data. A broken stream cannot be resumed, because each controller produces a different file.
    Stream Backup for Admin: fn backup() -> BackupStream {
        CallInfo { routing: Routing::Local, ..CallInfo::write("make backups", "") }
    }
}

/// A [`Handler`] whose answers keep it alive. Other crates cannot implement `Handler` for an `Arc` themselves.
pub trait SharedHandler: Send + Sync + 'static {
    fn handle_shared(self: Arc<Self>, call: Call) -> Answer<Reply>;

    /// See [`Handler::member_addresses`].
    fn controller_addresses(&self) -> Vec<String> {
        Vec::new()
    }
}

impl<H: SharedHandler> Handler for Arc<H> {
    fn handle(&self, call: Call) -> Answer<Reply> {
        self.clone().handle_shared(call)
    }

    fn member_addresses(&self) -> Vec<String> {
        self.controller_addresses()
    }
}

/// A way to implement [`Api`] without writing a method per call: `handle` receives every call as a value of one enum.
pub trait Handler: Send + Sync + 'static {
    fn handle(&self, call: Call) -> Answer<Reply>;

    /// Returns the addresses of all controllers, for [`Api::members`].
    fn member_addresses(&self) -> Vec<String> {
        Vec::new()
    }

    /// Checks that the caller has the role that an action needs, for [`Api::allows`].
    fn check_role(&self, _needed: Role, _action: &str) -> Result<(), ApiError> {
        Ok(())
    }

    /// Implements [`Api::authorize`].
    fn check_and_audit(
        &self,
        needed: Role,
        action: &'static str,
        _target: &str,
    ) -> Result<(), ApiError> {
        self.check_role(needed, action)
    }

    /// Returns the value of [`Api::restricted_user`].
    fn caller_user(&self) -> Option<UserName> {
        None
    }

    /// Returns the client for uploading and downloading stored job data, for [`Api::blobs`].
    fn blob_service(&self) -> Blobs {
        Blobs::default()
    }

    /// Opens a byte stream to a running attempt, for [`Api::open_stream`].
    fn handle_stream(&self, _request: StreamRequest) -> Answer<Duplex> {
        super::stream::unsupported()
    }
}

pub type BackupStream = BoxStream<'static, Result<bytes::Bytes, ApiError>>;
pub type LogStream = BoxStream<'static, Result<LogChunk, ApiError>>;

/// Maximum number of items, such as jobs or events, in one page of a response.
pub const MAX_PAGE_SIZE: u32 = 10_000;
/// Maximum number of jobs that one request cancels.
pub const MAX_CANCELLED: usize = 1000;
/// Maximum timeout of a long poll. Callers repeat the call to wait longer.
pub const MAX_LONG_POLL: Duration = Duration::from_secs(60);

/// Returns a new random idempotency key.
pub fn new_key() -> IdempotencyKey {
    IdempotencyKey::new(Uuid::new_v4().to_string())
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
    /// Whether the submitter explicitly asked to submit as the user named in this request. It matters when a non-admin's request
    /// names another user: if true, the request is denied; if false, the job is submitted as the caller.
    pub user_is_meant: bool,
}

impl SubmitRequest {
    /// The name of the submit call in audit records and permission errors.
    pub const ACTION: &str = "submit jobs";
    /// Maximum number of jobs in one call.
    pub const MAX_BATCH: usize = 500;

    /// Checks the number of jobs in one call.
    ///
    /// # Errors
    /// There are more than [`MAX_BATCH`](Self::MAX_BATCH).
    pub fn check_batch(jobs: usize) -> Result<(), ApiError> {
        let limit = Self::MAX_BATCH;
        let message = || format!("the batch has {jobs} jobs; the limit is {limit}, so split it");
        if jobs > limit { Err(ApiError::new(ErrorKind::Invalid, message())) } else { Ok(()) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submitted {
    /// The id of the new job; `None` for a dry run.
    pub job_id: Option<JobId>,
    pub tasks: u64,
    /// Warnings for the submitter, such as that no worker could ever run the job.
    pub warnings: Vec<String>,
    /// The Raft log position of the submission; `None` for a dry run.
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
    /// Pagination cursor: list only jobs older than this one. Use the `next` field of the previous page.
    pub before: Option<JobId>,
    /// Also list finished jobs, but only those that finished at or after this time.
    pub since: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobPage {
    pub jobs: Vec<JobView>,
    /// The cursor for the next page, if there is one.
    pub next: Option<JobId>,
}

/// Selects tasks of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFilter {
    pub job: JobId,
    pub index: Option<u32>,
    pub states: Vec<TaskState>,
    pub limit: u32,
    /// Pagination cursor: list only tasks with a higher index. Use the `next` field of the previous page.
    pub after: Option<u32>,
}

impl TaskFilter {
    /// Returns a filter that matches only the given task.
    pub fn for_task(TaskId { job, index }: TaskId) -> TaskFilter {
        TaskFilter { job, index: Some(index), states: Vec::new(), limit: 1, after: None }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPage {
    pub tasks: Vec<TaskView>,
    pub next: Option<u32>,
}

/// Selects among a job's uploads: its stored files, artifacts, checkpoints and logs. An unset field matches every upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobFilter {
    pub job: JobId,
    pub kind: Option<BlobKind>,
    pub task: Option<u32>,
    /// Pagination cursor: the `next` field of the previous page.
    pub after: Option<BlobKey>,
    /// Maximum number of uploads; 1 to 10,000.
    pub limit: u32,
}

impl BlobFilter {
    /// Returns a filter for the first page of a job's uploads, with the largest page size.
    pub fn new(job: JobId, kind: impl Into<Option<BlobKind>>) -> BlobFilter {
        BlobFilter { job, kind: kind.into(), task: None, after: None, limit: MAX_PAGE_SIZE }
    }
}

/// A page of uploads, sorted by kind, task, attempt and node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobPage {
    pub blobs: Vec<BlobView>,
    pub next: Option<BlobKey>,
}

/// A job or one of its tasks, written as `12`, `12.3` or `12_3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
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

impl TargetRef {
    /// Returns the task's index, or `None` for a whole job.
    pub fn index(self) -> Option<u32> {
        match self {
            TargetRef::Job(_) => None,
            TargetRef::Task(task) => Some(task.index),
        }
    }

    pub fn job(self) -> JobId {
        match self {
            TargetRef::Job(job) => job,
            TargetRef::Task(task) => task.job,
        }
    }
}

impl From<TargetRef> for Target {
    fn from(target: TargetRef) -> Target {
        match target {
            TargetRef::Job(job) => Target::Job(job),
            TargetRef::Task(task) => Target::Task(task),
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
    /// Cancels only the job's tasks that are in these states. Requires cluster [feature level](drigs_core::level) 8 or later.
    CancelInStates(StateSet),
    /// Requeues only the job's tasks that are in these states. Requires cluster [feature level](drigs_core::level) 10 or later.
    RequeueInStates(StateSet),
}

impl JobAction {
    /// The action's name in audit records and permission errors.
    pub const fn description(self) -> &'static str {
        match self {
            JobAction::Cancel | JobAction::CancelInStates(_) => "cancel jobs",
            JobAction::Hold => "hold jobs",
            JobAction::Release => "release jobs",
            JobAction::Requeue | JobAction::RequeueInStates(_) => "requeue jobs",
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
    /// The Raft log position at which the job action was applied.
    pub at: Option<Position>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerAction {
    Drain { reason: String },
    Resume,
    Forget,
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

/// Selects events. An unset field matches every event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub since: Option<Timestamp>,
    pub job: Option<JobId>,
    /// Only events that involve the worker with this name.
    pub worker: Option<String>,
    /// Only events that this user caused, or that concern this user's jobs.
    pub user: Option<String>,
    /// Exclude job events.
    pub no_jobs: bool,
    /// Pagination cursor: list only events after this position. Use the `next` field of the previous page. If unset, the latest
    /// events are returned.
    pub after: Option<EventCursor>,
    /// Maximum number of events; 1 to 10,000.
    pub limit: u32,
    /// Long-poll timeout: how long to wait for a matching event.
    pub patience: Duration,
    /// Return only the audit records of the controller that receives the call. Audit records are not replicated.
    pub own: bool,
}

/// A pagination cursor for events. It holds a position in the Raft log and a position in each controller's audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventCursor {
    /// The cursor's position in the Raft log, as (entry index, event number). One log entry can produce several events.
    pub log: (u64, u32),
    /// How far the client has read each controller's audit log: a map from controller ID to the sequence number of the last record.
    ///
    /// No controller has the ID 0, so that entry holds a hash of the cluster's ID. The hash detects a cursor from another cluster.
    pub own: BTreeMap<u64, u64>,
}

/// A page of events, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EventPage {
    pub events: Vec<EventView>,
    #[serde(skip)]
    pub next: EventCursor,
    /// The time from which the event history is complete. Older events may have been discarded.
    pub known_since_at: Timestamp,
    pub answered_by: u64,
}

/// Formats the cursor like `70000.2/1:17`, which means event 2 of Raft log entry 70000, and audit record 17 of controller 1.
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
        let expected = "a position in the event log (a cursor such as 70000.2/1:17)";
        read().ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberAction {
    /// Adds a controller as a Raft learner, which receives the log but does not vote.
    Add {
        id: u64,
        address: String,
    },
    /// Makes a Raft learner a voter, once it has caught up with the log.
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
    /// Replaces a controller: promotes the up-to-date learner `new` to a voter, and permanently removes the member `old`.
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
    /// The rank whose output to read, in a distributed job. If set, the node index is ignored.
    pub rank: Option<u32>,
    /// Keep streaming new output until the attempt finishes.
    pub follow: bool,
    /// Start this many lines before the end of the output.
    pub tail: Option<u64>,
    /// Number of bytes of output to skip, to resume a broken stream.
    pub from: u64,
    /// Include the time at which each line was written.
    pub times: bool,
}

impl LogRequest {
    /// Creates a request for everything that the task's latest attempt has printed so far on its first node.
    pub fn new(task: TaskId) -> LogRequest {
        LogRequest {
            task,
            attempt: None,
            node: 0,
            rank: None,
            follow: false,
            tail: None,
            from: 0,
            times: false,
        }
    }
}

/// The response of [`Api::wait`]: the current state of the jobs.
#[derive(Clone, Debug, PartialEq)]
pub struct WaitAnswer {
    pub jobs: Vec<JobView>,
    /// Whether all the jobs have finished.
    pub done: bool,
}
