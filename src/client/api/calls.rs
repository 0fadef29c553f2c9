//! The declaration of every API call, and the traits that answer them all with one method.

use std::{sync::Arc, time::Duration};

use futures::{TryFutureExt as _, stream::BoxStream};

#[cfg(doc)]
use super::actions::MAX_CANCELLED;
use super::actions::{ActRequest, Acted, JobAction, MemberAction, WorkerAction};
use super::blob::Blobs;
use super::declare::{Answer, CallInfo, CallKind, Consistency, Routing, interrupt};
use super::error::{ApiError, ErrorKind};
use super::events::{EventFilter, EventPage};
use super::jobs::{JobFilter, JobPage, TargetRef, TaskFilter, TaskPage, WaitAnswer};
use super::logs::{LogRequest, LogStream};
use super::metrics::{JobUsageFilter, JobUsageReport, MetricsFilter, MetricsReport};
use super::notify::{DestinationView, printable_name};
use super::output_files::{OutputFilter, OutputReport, StoreProgress, StoreRequest};
use super::records::{RecordFilter, RecordPage};
use super::results::{CurveFilter, TaskCurves};
use super::secret::{SecretOwner, SecretValue, SecretView};
use super::stream::{Duplex, StreamRequest};
use super::submit::{SubmitRequest, Submitted, new_key};
use super::update::{UpdateRequest, Updated};
use super::uploads::{BlobFilter, BlobPage};
use super::usage::UsageFilter;
use super::utilization::{UtilizationFilter, UtilizationReport};
use super::views::{
    ClusterView, GpuView, JobDetail, QueueView, StatusView, StorageUsage, TokenView, UsageReport,
    WorkerView,
};
use drigs_core::model::{
    BlobKind, Dataset, DestinationSettings, Explanation, JobId, NewDataset, Queue, Role,
    RuleChange, Rules, Standings, TokenChange, TokenName, UserName,
};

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
            RuleChange::Role { name, role } => CallInfo::write("change roles", format!("{name} to {role}")),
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

/// Maximum timeout of a long poll. Callers repeat the call to wait longer.
pub const MAX_LONG_POLL: Duration = Duration::from_secs(60);
