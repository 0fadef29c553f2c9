//! The replicated state machine: what every controller agrees on.

mod apply;
mod command;
mod derived;
mod digest;
mod event;
mod feed;
mod invariants;
mod query;
mod retell;
mod table;
mod usage;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::apply::{MOST_PREFETCHED, Outcome};
pub use self::command::{Batch, Command, RegisterWorker, SubmitJob, Target};
use self::derived::Derived;
pub use self::derived::Free;
pub use self::digest::Digest;
pub use self::event::{Event, Rejection};
use self::feed::Feed;
pub use self::feed::{Bookmark, Touched};
pub use self::query::TaskCounts;
pub use self::table::{Change, Table};
use self::usage::Spent;
use crate::model::{
    Account, Happening, IdempotencyKey, IndexSet, Job, JobId, Queue, QueueName, Rules, Task,
    TaskId, Timestamp, Token, TokenName, Usage, Worker, WorkerId,
};

/// Everything the cluster knows. Changed only by [`State::apply`].
#[derive(Clone, Debug)]
pub struct State {
    pub jobs: Table<JobId, Job>,
    /// Tasks between their first start and their end.
    pub tasks: Table<TaskId, Task>,
    pub workers: Table<WorkerId, Worker>,
    pub queues: Table<QueueName, Queue>,
    pub keys: Table<IdempotencyKey, KeyUse, KeyUse>,
    /// Who is let in beside those who have the cluster's own secret.
    pub tokens: Table<TokenName, Token>,
    pub counters: Counters,
    derived: Derived,
    /// Counts the changes of each worker's orders since this replica started, so that whoever sends them need not
    /// compare. Not part of what replicas agree on.
    orders_versions: BTreeMap<WorkerId, u64>,
    feed: Feed,
    spent: Spent,
    told: Vec<Happening>,
}

/// The numbers that only grow, and the state's own clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The number of the latest job.
    pub jobs_submitted: u64,
    pub workers_registered: u64,
    /// Tasks that ended for good, for the counters that people scrape.
    pub tasks_completed: u64,
    pub tasks_failed: u64,
    pub tasks_cancelled: u64,
    /// The latest time any proposer stamped. Never goes backwards.
    pub now: Timestamp,
    /// Commands up to this level may be proposed.
    pub feature_level: u32,
    /// Jobs that completed and left memory, for those that may still name them as a dependency.
    pub retired_ok: IndexSet,
    /// Jobs up to this one may run where nobody sees it, as long as a worker is estranged.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub doubtful_jobs: u64,
    /// Attempts up to this number were placed before the cluster was recovered or restored; later ones have higher
    /// numbers.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub doubtful_attempts: u32,
    /// The cluster of the backup that this one was restored from, if its workers may come over by themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_cluster: Option<String>,
    /// Numbers that no job has: new generations began behind them.
    #[serde(default, skip_serializing_if = "IndexSet::is_empty")]
    pub skipped_jobs: IndexSet,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub rules: Rules,
}

impl Counters {
    /// How many jobs there ever were.
    pub fn jobs_taken(&self) -> u64 {
        self.jobs_submitted.saturating_sub(self.skipped_jobs.len())
    }
}

/// Rows look as before where nothing was ever recovered.
fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// What an idempotency key was used for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUse {
    pub job: JobId,
    pub at: Timestamp,
    /// Of the submission, so that the same key for another one is noticed.
    pub digest: Digest,
}

/// All rows changed since the last call, table by table.
#[derive(Debug, Default)]
pub struct Changes {
    pub jobs: BTreeMap<JobId, Change<Job>>,
    pub tasks: BTreeMap<TaskId, Change<Task>>,
    pub workers: BTreeMap<WorkerId, Change<Worker>>,
    pub queues: BTreeMap<QueueName, Change<Queue>>,
    pub keys: BTreeMap<IdempotencyKey, Change<KeyUse>>,
    pub tokens: BTreeMap<TokenName, Change<Token>>,
    /// What was held meanwhile, to be added to what was.
    pub usage: BTreeMap<Account, Usage>,
    /// What there is to tell of them.
    pub told: Vec<Happening>,
}

/// The feature level that this program understands.
///
/// 2: bodies of jobs' rows leave out what nobody said.
/// 3: a new generation notes which jobs' numbers it skips, and no job depends on those; a job whose start was never told apart
/// from its end has started; jobs that fail with another one name it.
/// Workers' rows say by which lease they have their orders; what people do to jobs is done once for its key.
/// Rules, preemption, guaranteed GPUs, connections between GPUs.
/// 4: a gang ends as the part that says most does, and a port that was taken is no failure of the job; `torchrun`, and an end for
/// ranks that have fallen silent.
/// 5: an end may be others' fault; jobs that ran out of VRAM ask for more. Jobs are told before they have to end, and bring files; what a
/// worker gives back because its machine ends costs no retry.
/// 6: tokens of people and of workers.
/// 7: queues that take the jobs of some users only. What an attempt printed last is kept with its end. Containers have limits of
/// their own. Each user has idempotency keys of their own. New jobs count their attempts from 1 after a restore or a recovery as well.
/// Attempts that the cluster lost are counted only in a row.
/// 8: requeue restores dependencies; run times come from workers; tasks can be cancelled by state; a job fails at its second GPU fault;
/// a fault of one machine decides how a gang ends.
pub const FEATURE_LEVEL: u32 = 8;
/// Where every cluster begins, whoever founds it: a replica that reads the log from its first entry has to rise where the
/// others did.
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
            usage: std::mem::take(&mut self.spent),
            told: std::mem::take(&mut self.told),
        }
    }

    /// Whether the cluster is still at the first feature level and has never had a job or a worker.
    pub fn is_new_cluster(&self) -> bool {
        let Counters { feature_level, jobs_submitted, workers_registered, .. } = self.counters;
        feature_level == FIRST_LEVEL && jobs_submitted == 0 && workers_registered == 0
    }

    /// Puts the indexes in order after the tables were loaded row by row.
    pub fn rebuild(&mut self) {
        self.derived = Derived::of(self);
        self.feed = Feed::default();
    }
}

/// A new cluster: nothing but the default queue.
impl Default for State {
    fn default() -> Self {
        let mut state = State::empty();
        state.queues.insert(QueueName::default(), Queue::default());
        state
    }
}

impl State {
    /// Not even the default queue: what the store fills row by row.
    pub fn empty() -> Self {
        State {
            jobs: Table::default(),
            tasks: Table::default(),
            workers: Table::default(),
            queues: Table::default(),
            keys: Table::default(),
            tokens: Table::default(),
            counters: Counters { feature_level: FIRST_LEVEL, ..Counters::default() },
            derived: Derived::default(),
            orders_versions: BTreeMap::new(),
            feed: Feed::default(),
            spent: Spent::new(),
            told: Vec::new(),
        }
    }
}

/// Two replicas are equal when their rows are: the indexes follow from those.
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
