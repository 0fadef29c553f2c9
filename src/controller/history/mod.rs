//! Answers API queries for archived jobs, tasks and usage from the store.

pub(crate) mod event_rows;
pub(crate) mod events;
pub(crate) mod history_file;
pub(crate) mod job_metrics;
pub(crate) mod live_results;
pub(crate) mod meter;
pub(crate) mod recorder;
pub(crate) mod runs;
pub(crate) mod usage;
pub(crate) mod utilization;

use crate::raft::Raft;
use crate::store;
use drigs_client::api::{JobFilter, TaskFilter};
use drigs_core::model::{Job, JobId, Task, TaskId};

/// Reads archived jobs and tasks from the database. Each query first waits for pending writes, so that it finds records that have
/// just left memory.
#[derive(Clone, Debug)]
pub struct History {
    store: store::History,
}

impl History {
    pub fn new(raft: &Raft) -> Self {
        History { store: raft.store().clone() }
    }

    pub async fn job(&self, id: JobId) -> Result<Option<Job>, store::Error> {
        self.store.job(id).await
    }

    pub async fn task(&self, id: TaskId) -> Result<Option<Task>, store::Error> {
        self.store.task(id).await
    }

    /// Returns matching jobs, newest first. Returns one job more than the filter's limit if there is another page.
    pub async fn jobs(&self, filter: JobFilter) -> Result<Vec<(JobId, Job)>, store::Error> {
        let query = store::JobQuery {
            ids: filter.ids,
            states: filter.states,
            user: filter.user,
            queue: filter.queue,
            name: filter.name,
            before: filter.before,
            since: filter.since,
            limit: filter.limit.saturating_add(1),
        };
        self.store.jobs(query).await
    }

    /// Returns matching tasks in index order. Returns one task more than the filter's limit if there is another page.
    pub async fn tasks(&self, filter: TaskFilter) -> Result<Vec<(TaskId, Task)>, store::Error> {
        let query = store::TaskQuery {
            job: filter.job,
            index: filter.index,
            states: filter.states,
            after: filter.after,
            limit: filter.limit.saturating_add(1),
        };
        self.store.tasks(query).await
    }

    /// Returns the resource usage of finished attempts.
    pub async fn usage(&self, query: store::UsageQuery) -> Result<store::UsageSums, store::Error> {
        self.store.usage(query).await
    }
}
