//! Reports the resource usage of attempts. The measurements of running attempts come from the workers' reports and are only in the
//! leader's memory; those of finished attempts are in the database.

use std::{cmp::Reverse, collections::BTreeMap};

use parking_lot::Mutex;

use crate::calls::replica::{Replica, store_error};
use crate::store::{AttemptQuery, UsageRows};
use drigs_client::api::{
    ApiError,
    metrics::{JobUsageFilter, JobUsageReport, MetricsFilter, MetricsReport},
};
use drigs_core::model::{
    Attempt, AttemptId, AttemptUsage, JobId, JobUsage, Metrics, Sort as _, TaskId, Timestamp,
    UsageTotal, WorkerId,
};
use drigs_core::state::{Rejection, State};

/// The latest measurements of the running attempts. To avoid deadlock, it is locked only after the cluster state.
#[derive(Debug, Default)]
pub struct LiveMetrics(Mutex<ByWorker>);

type ByWorker = BTreeMap<WorkerId, BTreeMap<AttemptId, Metrics>>;

impl LiveMetrics {
    /// Records the measurements that `worker` reported, and drops those of attempts that do not run on it.
    pub fn record(&self, state: &State, worker: WorkerId, reported: &BTreeMap<AttemptId, Metrics>) {
        let mut workers = self.0.lock();
        if !workers.contains_key(&worker) {
            workers.retain(|id, _| state.workers.contains(id));
        }
        let attempts = workers.entry(worker).or_default();
        attempts.extend(reported.iter().map(|(id, metrics)| (*id, metrics.clone())));
        attempts
            .retain(|id, _| state.live_attempt(*id).is_some_and(|it| it.part_on(worker).is_some()));
    }

    /// Returns the usage of the attempts of one job.
    pub(crate) async fn of_job(
        &self,
        replica: &Replica,
        filter: MetricsFilter,
    ) -> Result<MetricsReport, ApiError> {
        let MetricsFilter { job, index, attempt, series, limit } = filter;
        let (store, now) = (replica.raft.store(), replica.clock.now());
        let (spec, running) = replica.raft.read(|state| {
            let tasks = state.tasks_of(job).filter(|(id, _)| index.is_none_or(|it| it == id.index));
            let running = tasks
                .filter_map(|(id, task)| Some((*id, task.attempt()?)))
                .filter(|(_, running)| attempt.is_none_or(|it| it == running.number));
            (
                state.jobs.get(&job).map(|it| it.spec.clone()),
                self.running(state, running, series, now),
            )
        });
        let spec = match spec {
            Some(spec) => spec,
            None => {
                store.job(job).await.map_err(store_error)?.ok_or(Rejection::UnknownJob(job))?.spec
            }
        };
        if let Some(index) = index.filter(|index| !spec.indices().contains(*index)) {
            return Err(Rejection::UnknownTask(job, index).into());
        }
        let query = AttemptQuery { job: Some(job), index, attempt, ..excluding(&running, limit) };
        let UsageRows { mut rows, count, mut total } =
            store.attempt_usage(query, series).await.map_err(store_error)?;
        let count = count + running.len() as u64;
        running.iter().for_each(|part| total += part.into());
        rows.extend(running);
        rows.order_by_key(|part| (part.attempt, part.node));
        rows.truncate(limit as usize);
        Ok(MetricsReport { more: count.saturating_sub(rows.len() as u64), attempts: rows, total })
    }

    /// Returns the usage of the jobs that ran in a period, highest usage first.
    pub(crate) async fn by_job(
        &self,
        replica: &Replica,
        filter: JobUsageFilter,
    ) -> Result<JobUsageReport, ApiError> {
        let JobUsageFilter { since, until, user, limit } = filter;
        let now = replica.clock.now();
        let until = until.map_or(now, |until| until.min(now));
        let (running, mut jobs) = replica.raft.read(|state| {
            let is_selected = |id: JobId| {
                let owner = state.jobs.get(&id).map(|job| job.user.as_str());
                since <= now && user.as_deref().is_none_or(|user| Some(user) == owner)
            };
            let active = state.active_tasks().map(|(id, _, attempt)| (id, attempt));
            let active =
                active.filter(|(id, it)| it.started_at < Some(until) && is_selected(id.job));
            let running = self.running(state, active, false, now);
            let jobs = sum_by_job(state, &running);
            (running, jobs)
        });
        let query =
            AttemptQuery { user, period: Some((since, until)), ..excluding(&running, limit) };
        let UsageRows { rows, count, mut total } =
            replica.raft.store().job_usage(query).await.map_err(store_error)?;
        running.iter().for_each(|part| total += part.into());
        let omitted = count.saturating_sub(rows.len() as u64);
        for row in rows {
            jobs.entry(row.job_id).and_modify(|job| job.total += row.total).or_insert(row);
        }
        let mut rows: Vec<JobUsage> = jobs.into_values().collect();
        rows.order_by_key(|row| Reverse((row.total.gpu_hours_asked, row.total.cpu_hours)));
        let more = omitted + rows.len().saturating_sub(limit as usize) as u64;
        rows.truncate(limit as usize);
        Ok(JobUsageReport { since_at: since, until_at: until, rows, total, more })
    }

    /// Returns the latest resource usage of `attempts`, with one entry for each node on which an attempt has not ended.
    fn running<'a>(
        &self,
        state: &State,
        attempts: impl Iterator<Item = (TaskId, &'a Attempt)>,
        with_series: bool,
        now: Timestamp,
    ) -> Vec<AttemptUsage> {
        let workers = self.0.lock();
        let mut rows = Vec::new();
        for (task, attempt) in attempts {
            let id = AttemptId { task, number: attempt.number };
            for (node, part) in attempt.parts.iter().enumerate().filter(|(_, part)| part.is_live())
            {
                let latest = workers.get(&part.slice.worker).and_then(|it| it.get(&id));
                let metrics = Metrics {
                    summary: latest.map(|it| it.summary).unwrap_or_default(),
                    series: latest.filter(|_| with_series).and_then(|it| it.series.clone()),
                    ..Metrics::default()
                };
                rows.extend(state.attempt_usage(id, attempt, node, metrics, now));
            }
        }
        rows
    }
}

/// Returns a database query for the usage of up to `limit` attempts. It excludes those in `running`, whose usage was already read
/// from memory.
fn excluding(running: &[AttemptUsage], limit: u32) -> AttemptQuery {
    let running = running.iter().map(|part| (part.attempt, part.node)).collect();
    AttemptQuery { running, limit, ..AttemptQuery::default() }
}

fn sum_by_job(state: &State, parts: &[AttemptUsage]) -> BTreeMap<JobId, JobUsage> {
    let mut jobs = BTreeMap::new();
    for part in parts {
        let job_id = part.attempt.task.job;
        let Some(job) = state.jobs.get(&job_id) else { continue };
        let row = jobs.entry(job_id).or_insert_with(|| JobUsage {
            job_id,
            name: job.spec.name.clone(),
            user: job.user.clone(),
            queue: job.spec.queue.clone(),
            total: UsageTotal::default(),
        });
        row.total += part.into();
    }
    jobs
}
