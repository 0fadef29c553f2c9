//! The replicated state and its pending changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::level::FIRST_LEVEL;
use crate::model::{
    Account, AttemptUsage, BlobKey, BlobRef, ClusterEvent, DatasetId, DatasetRecord, Destination,
    IdempotencyKey, IndexSet, Job, JobId, Lab, MachineRecord, Millis, Notification, OutboxKey,
    PastUsage, Queue, QueueName, Readers, Removal, Rules, Secret, SecretId, ShareKey, Task, TaskId,
    Timestamp, Token, TokenName, Usage, UserName, Worker, WorkerId, is_default,
};
use crate::state::{Change, KeyUse, Table, blob_index::BlobIndex, feed::Feed, indexes::Indexes};

/// The replicated cluster state. Changed only by [`State::apply`].
#[derive(Clone, Debug)]
pub struct State {
    pub jobs: Table<JobId, Job>,
    /// Unfinished tasks that have been placed at least once.
    pub tasks: Table<TaskId, Task>,
    pub workers: Table<WorkerId, Worker>,
    pub queues: Table<QueueName, Queue>,
    /// The newest idempotency keys. Older ones are only in the database; see [`Counters::keys_archived_before`].
    pub keys: Table<IdempotencyKey, KeyUse, KeyUse>,
    /// Named access tokens of users and workers. The shared cluster secret is not among them.
    pub tokens: Table<TokenName, Token>,
    /// The uploads in the blob store. They remain after their job's record has left memory.
    pub blobs: Table<BlobKey, BlobRef>,
    /// The finish time of each finished job that has uploads. Their retention period starts then.
    pub retained_jobs: Table<JobId, Timestamp, Timestamp>,
    pub secrets: Table<SecretId, Secret>,
    pub datasets: Table<DatasetId, DatasetRecord>,
    /// Each user's past resource usage in each queue, from finished attempts. It decays over time and is used for fair share.
    pub shares: Table<ShareKey, PastUsage>,
    /// The webhooks and mail servers that receive notifications, by name.
    pub destinations: Table<String, Destination>,
    /// The notifications that wait for delivery.
    pub outbox: Table<OutboxKey, Notification>,
    /// The machines of a [`Lab`], by the UUID of their worker.
    pub machines: Table<Uuid, MachineRecord>,
    pub counters: Counters,
    /// The archived idempotency keys that the next batch of commands uses.
    pub(super) recalled_keys: BTreeMap<IdempotencyKey, KeyUse>,
    pub(super) indexes: Indexes,
    pub(super) blob_index: BlobIndex,
    /// A number per worker that increases whenever the attempts assigned to it change. The leader compares this number instead of
    /// the whole list of attempts. Local to this process and not replicated.
    pub(super) assignment_versions: BTreeMap<WorkerId, u64>,
    pub(super) feed: Feed,
    /// GPU and CPU time that jobs have used and that has not been added to the totals on disk yet.
    pub(super) new_usage: BTreeMap<Account, Usage>,
    /// The usage of finished attempts that has not been written to disk yet.
    pub(super) new_attempt_usage: Vec<AttemptUsage>,
    pub(super) new_events: Vec<ClusterEvent>,
    /// See [`Changes::removed_users`].
    pub(super) new_removals: Vec<(UserName, JobId)>,
    /// See [`Changes::deleted_output`].
    pub(super) new_deleted_output: BTreeMap<JobId, Option<u32>>,
}

/// Cluster-wide counters, settings and the state's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The highest job id assigned so far. This can exceed the number of jobs, because an array can take one job id per task.
    pub jobs_submitted: u64,
    pub workers_registered: u64,
    /// Total number of successful tasks. Exported as a metric, like the failed and cancelled totals.
    pub tasks_completed: u64,
    pub tasks_failed: u64,
    pub tasks_cancelled: u64,
    /// The state's clock: the latest timestamp of any applied batch.
    pub now: Timestamp,
    /// The cluster's feature level: the version of the state machine's rules in force. Newer commands cannot be proposed until it
    /// is raised.
    pub feature_level: u32,
    /// Ids of successful jobs whose records have been dropped from memory. A new job may still depend on one of them, and then
    /// needs to know that it succeeded.
    pub retired_ok: IndexSet,
    /// The highest id of the jobs that existed at the last recovery or restore. These jobs may be running without the cluster
    /// knowing, because log entries may have been lost, so the scheduler does not place them. Reset to zero once all workers have
    /// reported what they run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub doubtful_jobs: u64,
    /// Upper bound on the attempt numbers used before the last disaster recovery or restore. Jobs from before that event number
    /// their further attempts above it, because the records of their latest attempts may have been lost.
    #[serde(default, skip_serializing_if = "is_default")]
    pub doubtful_attempts: u32,
    /// After a restore, the id of the cluster that the backup came from. Workers of that cluster are accepted into this one
    /// automatically. `None` if no other cluster's workers are accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_cluster: Option<String>,
    /// Job ids left unused after a recovery or restore, because lost log entries may have given them to other jobs.
    #[serde(default, skip_serializing_if = "IndexSet::is_empty")]
    pub skipped_jobs: IndexSet,
    #[serde(default, skip_serializing_if = "is_default")]
    pub rules: Rules,
    /// Number of garbage collections that the blob store has started. An upload is rejected if this number changes between the
    /// check that its data exists and its commit, because the collection may have deleted the data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gc_epoch: u64,
    /// Counter from which new versions of the workers' lists of lease renewers are numbered. Such a list names the controllers that
    /// may renew a worker's [run lease](crate::model::RunLease).
    #[serde(default, skip_serializing_if = "is_default")]
    pub renewal_version: u64,
    /// The time of the last recovery or restore, at which the retention periods of all uploads restart. Otherwise the data in an
    /// old backup would expire as soon as it was restored.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retention_restarted_at: Timestamp,
    /// The total time that has not counted towards retention periods, such as shutdowns. It is already subtracted from
    /// `retention_restarted_at` and from the times in [`State::retained_jobs`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub retention_lag: Millis,
    /// The id of the key that encrypts the secrets. `None` until the first secret is set.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secret_key: Option<String>,
    /// The sequence number of the newest notification.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notifications: u64,
    /// Number of job ids that identify a task of a job array rather than a job. Needed to derive the number of submitted jobs from
    /// the highest job id.
    #[serde(default, skip_serializing_if = "is_default")]
    pub task_numbers: u64,
    /// Idempotency keys that were first used before this time are only in the database, and not in memory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keys_archived_before: Timestamp,
    /// Ids of the finished jobs whose data a user has deleted. Workers delete their directories of these jobs.
    #[serde(default, skip_serializing_if = "IndexSet::is_empty")]
    pub deleted_jobs: IndexSet,
    #[serde(default, skip_serializing_if = "is_default")]
    pub lab: Lab,
    /// The jobs that have readers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub readers: BTreeMap<JobId, Readers>,
    /// The model names that stay with their users, each with its last job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub model_owners: BTreeMap<String, (UserName, JobId)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub removed_users: BTreeMap<UserName, Removal>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub time_shifts: super::TimeShifts,
    #[serde(default, skip_serializing_if = "is_default")]
    pub streaks: crate::model::Streaks,
}

impl Counters {
    /// Returns the [log time](super::TimeShifts) of the latest entry.
    pub fn log_time(&self) -> Timestamp {
        self.now + self.time_shifts.set_back
    }

    /// Returns the total number of jobs ever submitted.
    pub fn jobs_taken(&self) -> u64 {
        self.jobs_submitted.saturating_sub(self.skipped_jobs.len() + self.task_numbers)
    }
}

/// The changes to the cluster state that have not been handed to the database yet. [`State::take_changes`] returns and clears them.
#[derive(Debug, Default)]
pub struct Changes {
    pub jobs: BTreeMap<JobId, Change<Job>>,
    pub tasks: BTreeMap<TaskId, Change<Task>>,
    pub workers: BTreeMap<WorkerId, Change<Worker>>,
    pub queues: BTreeMap<QueueName, Change<Queue>>,
    pub keys: BTreeMap<IdempotencyKey, Change<KeyUse>>,
    pub tokens: BTreeMap<TokenName, Change<Token>>,
    pub blobs: BTreeMap<BlobKey, Change<BlobRef>>,
    pub retained_jobs: BTreeMap<JobId, Change<Timestamp>>,
    pub secrets: BTreeMap<SecretId, Change<Secret>>,
    pub datasets: BTreeMap<DatasetId, Change<DatasetRecord>>,
    pub shares: BTreeMap<ShareKey, Change<PastUsage>>,
    pub destinations: BTreeMap<String, Change<Destination>>,
    pub outbox: BTreeMap<OutboxKey, Change<Notification>>,
    pub machines: BTreeMap<Uuid, Change<MachineRecord>>,
    /// GPU and CPU time accrued since the last write to the store, to be added to the stored totals.
    pub usage: BTreeMap<Account, Usage>,
    /// The usage of the attempts that ended on a worker since the last write to the store.
    pub attempt_usage: Vec<AttemptUsage>,
    /// New cluster events for `drigs events`.
    pub told: Vec<ClusterEvent>,
    /// The users whose archived jobs lose their contents, up to the given job.
    pub removed_users: Vec<(UserName, JobId)>,
    /// The jobs whose archived tasks lose their output. Each has the highest attempt number so far, because the job can be requeued
    /// before the store is written. That is `None` if the job itself is archived.
    pub deleted_output: BTreeMap<JobId, Option<u32>>,
}

impl State {
    pub fn take_changes(&mut self) -> Changes {
        Changes {
            jobs: self.jobs.take_changes(),
            tasks: self.tasks.take_changes(),
            workers: self.workers.take_changes(),
            queues: self.queues.take_changes(),
            keys: self.keys.take_changes(),
            tokens: self.tokens.take_changes(),
            blobs: self.blobs.take_changes(),
            retained_jobs: self.retained_jobs.take_changes(),
            secrets: self.secrets.take_changes(),
            datasets: self.datasets.take_changes(),
            shares: self.shares.take_changes(),
            destinations: self.destinations.take_changes(),
            outbox: self.outbox.take_changes(),
            machines: self.machines.take_changes(),
            usage: std::mem::take(&mut self.new_usage),
            attempt_usage: std::mem::take(&mut self.new_attempt_usage),
            told: std::mem::take(&mut self.new_events),
            removed_users: std::mem::take(&mut self.new_removals),
            deleted_output: std::mem::take(&mut self.new_deleted_output),
        }
    }

    /// Rebuilds the indexes after the tables were loaded from the store.
    pub fn rebuild(&mut self) {
        self.indexes = Indexes::build(&self.workers, &self.jobs, &self.tasks, &self.keys);
        self.blob_index = BlobIndex::build(&self.blobs, &self.retained_jobs, self.all_datasets());
        self.feed = Feed::default();
    }

    /// Returns a copy of the tables that scheduling depends on. Call [`Self::rebuild`] before using it.
    pub(crate) fn copy_for_scheduling(&self) -> State {
        State {
            jobs: self.jobs.clone(),
            tasks: self.tasks.clone(),
            workers: self.workers.clone(),
            queues: self.queues.clone(),
            shares: self.shares.clone(),
            counters: self.counters.clone(),
            ..State::empty()
        }
    }

    /// Returns a completely empty state, without even the default queue, into which stored records can be loaded.
    pub fn empty() -> Self {
        State {
            jobs: Table::default(),
            tasks: Table::default(),
            workers: Table::default(),
            queues: Table::default(),
            keys: Table::default(),
            tokens: Table::default(),
            blobs: Table::default(),
            retained_jobs: Table::default(),
            secrets: Table::default(),
            datasets: Table::default(),
            shares: Table::default(),
            destinations: Table::default(),
            outbox: Table::default(),
            machines: Table::default(),
            counters: Counters { feature_level: FIRST_LEVEL, ..Counters::default() },
            recalled_keys: BTreeMap::new(),
            indexes: Indexes::default(),
            blob_index: BlobIndex::default(),
            assignment_versions: BTreeMap::new(),
            feed: Feed::default(),
            new_usage: BTreeMap::new(),
            new_attempt_usage: Vec::new(),
            new_events: Vec::new(),
            new_removals: Vec::new(),
            new_deleted_output: BTreeMap::new(),
        }
    }
}

/// Compares only the replicated data, because the indexes are derived from it.
impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.jobs == other.jobs
            && self.tasks == other.tasks
            && self.workers == other.workers
            && self.queues == other.queues
            && self.keys == other.keys
            && self.tokens == other.tokens
            && self.blobs == other.blobs
            && self.retained_jobs == other.retained_jobs
            && self.secrets == other.secrets
            && self.datasets == other.datasets
            && self.shares == other.shares
            && self.destinations == other.destinations
            && self.outbox == other.outbox
            && self.machines == other.machines
            && self.counters == other.counters
    }
}

/// The state of a new cluster, which contains only the default queue.
impl Default for State {
    fn default() -> Self {
        let mut state = State::empty();
        state.queues.insert(QueueName::default(), Queue::default());
        state
    }
}
