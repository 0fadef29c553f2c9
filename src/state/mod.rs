//! The state machine that Raft replicates to every controller.

mod apply;
mod command;
mod digest;
mod event;
mod feed;
mod indexes;
mod invariants;
mod projection;
mod query;
mod table;
mod usage;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::apply::{MAX_PREFETCHED, Outcome};
pub use self::command::{Batch, Command, RegisterWorker, SubmitJob, Target};
pub use self::digest::Digest;
pub use self::event::{Event, Rejection};
use self::feed::Feed;
pub use self::feed::{Bookmark, Touched};
pub use self::indexes::Free;
use self::indexes::Indexes;
pub use self::query::TaskCounts;
pub use self::table::{Change, Table};
use self::usage::NewUsage;
use crate::model::{
    Account, ClusterEvent, IdempotencyKey, IndexSet, Job, JobId, Queue, QueueName, Rules, Task,
    TaskId, Timestamp, Token, TokenName, Usage, Worker, WorkerId,
};

/// The replicated cluster state. Changed only by [`State::apply`].
#[derive(Clone, Debug)]
pub struct State {
    pub jobs: Table<JobId, Job>,
    /// Tasks between their first start and their end.
    pub tasks: Table<TaskId, Task>,
    pub workers: Table<WorkerId, Worker>,
    pub queues: Table<QueueName, Queue>,
    pub keys: Table<IdempotencyKey, KeyUse, KeyUse>,
    /// Access tokens, in addition to the cluster secret.
    pub tokens: Table<TokenName, Token>,
    pub counters: Counters,
    indexes: Indexes,
    /// Counts changes to each worker's assignments since this replica started, so that sessions need not compare them. Not
    /// replicated.
    assignment_versions: BTreeMap<WorkerId, u64>,
    feed: Feed,
    new_usage: NewUsage,
    new_events: Vec<ClusterEvent>,
}

/// Cluster-wide counters, settings and the state's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The id of the most recently submitted job.
    pub jobs_submitted: u64,
    pub workers_registered: u64,
    /// Total number of successful tasks. Exported as a metric, like the failed and cancelled totals.
    pub tasks_completed: u64,
    pub tasks_failed: u64,
    pub tasks_cancelled: u64,
    /// The state's clock: the latest timestamp of any applied batch.
    pub now: Timestamp,
    /// The cluster's feature level, which limits the commands that can be proposed.
    pub feature_level: u32,
    /// Successful jobs that were evicted from memory. Needed to resolve later dependencies on them.
    pub retired_ok: IndexSet,
    /// Jobs up to this id may be running on unreconciled workers.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub doubtful_jobs: u64,
    /// Attempts up to this number were placed before the cluster was recovered or restored; later ones have higher
    /// numbers.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub doubtful_attempts: u32,
    /// The id of the cluster whose backup was restored, if that cluster's workers are adopted automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_cluster: Option<String>,
    /// Job ids that were skipped after a recovery or restore.
    #[serde(default, skip_serializing_if = "IndexSet::is_empty")]
    pub skipped_jobs: IndexSet,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub rules: Rules,
}

impl Counters {
    /// Returns the total number of jobs ever submitted.
    pub fn jobs_taken(&self) -> u64 {
        self.jobs_submitted.saturating_sub(self.skipped_jobs.len())
    }
}

/// Default values are omitted, so that rows keep the encoding of older versions.
fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// The request for which an idempotency key was first used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUse {
    pub job: JobId,
    pub at: Timestamp,
    /// The request's hash, to detect reuse of the key for a different request.
    pub digest: Digest,
}

/// All changes since the last call of [`State::take_changes`].
#[derive(Debug, Default)]
pub struct Changes {
    pub jobs: BTreeMap<JobId, Change<Job>>,
    pub tasks: BTreeMap<TaskId, Change<Task>>,
    pub workers: BTreeMap<WorkerId, Change<Worker>>,
    pub queues: BTreeMap<QueueName, Change<Queue>>,
    pub keys: BTreeMap<IdempotencyKey, Change<KeyUse>>,
    pub tokens: BTreeMap<TokenName, Change<Token>>,
    /// New usage, to be added to the stored totals.
    pub usage: BTreeMap<Account, Usage>,
    /// New cluster events for `drigs events`.
    pub told: Vec<ClusterEvent>,
}

/// The highest feature level that this build supports. Each level adds:
///
/// - 2: job rows omit default values.
/// - 3: rules, preemption, guaranteed GPUs, GPU topology, per-worker leases and idempotent job actions. Skipped job ids are
///   recorded, an exit implies a start, and dependency failures name the dependency.
/// - 4: `torchrun` and stall detection. A gang reports its most informative failure; a busy rendezvous port costs no retry.
/// - 5: blameless failures, retries with more VRAM, checkpoint signals and file uploads. A worker shutdown costs no retry.
/// - 6: user and worker tokens.
/// - 7: restricted queues, log tails, container limits and per-user idempotency keys. New jobs number their attempts from 1 after
///   a restore or recovery, and only consecutive cluster failures count.
/// - 8: requeue restores dependencies; run times come from workers; tasks can be cancelled by state; a job fails at its second
///   GPU fault; a fault of one machine decides how a gang ends.
pub const FEATURE_LEVEL: u32 = 8;
/// The feature level of every new cluster, in any version. A replica that replays the log must change levels at the same entries.
const FIRST_LEVEL: u32 = 1;

impl State {
    pub fn take_changes(&mut self) -> Changes {
        Changes {
            jobs: self.jobs.take_changes(),
            tasks: self.tasks.take_changes(),
            workers: self.workers.take_changes(),
            queues: self.queues.take_changes(),
            keys: self.keys.take_changes(),
            tokens: self.tokens.take_changes(),
            usage: std::mem::take(&mut self.new_usage),
            told: std::mem::take(&mut self.new_events),
        }
    }

    /// Whether the cluster is still at the first feature level and has never had a job or a worker.
    pub fn is_new_cluster(&self) -> bool {
        let Counters { feature_level, jobs_submitted, workers_registered, .. } = self.counters;
        feature_level == FIRST_LEVEL && jobs_submitted == 0 && workers_registered == 0
    }

    /// Rebuilds the indexes after the tables were loaded from the store.
    pub fn rebuild(&mut self) {
        self.indexes = Indexes::build(self);
        self.feed = Feed::default();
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

impl State {
    /// Returns a state without any rows, for loading from the store.
    pub fn empty() -> Self {
        State {
            jobs: Table::default(),
            tasks: Table::default(),
            workers: Table::default(),
            queues: Table::default(),
            keys: Table::default(),
            tokens: Table::default(),
            counters: Counters { feature_level: FIRST_LEVEL, ..Counters::default() },
            indexes: Indexes::default(),
            assignment_versions: BTreeMap::new(),
            feed: Feed::default(),
            new_usage: NewUsage::new(),
            new_events: Vec::new(),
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
            && self.counters == other.counters
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

deprecated_aliases! { MAX_PREFETCHED as MOST_PREFETCHED }
