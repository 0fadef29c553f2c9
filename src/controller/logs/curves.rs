//! Fetches the curves of tasks from their workers or their stored logs. The controller keeps none of them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use tokio::time::{Instant, timeout_at};

use super::output::{OutputReader, last_attempt};
use crate::output_files::named_results::{NamedResults, WAIT};
use crate::{
    calls::replica::{invalid, store_error, unavailable},
    history::{History, runs},
};
use drigs_client::api::results::{CurveFilter, Joiner, MAX_TASKS, TaskCurves, select, thin_all};
use drigs_client::api::{ApiError, ErrorKind, LogRequest};
use drigs_client::blob::{self, Tree, log};
use drigs_core::model::{
    AttemptId, BlobKind, BlobRef, JobSpec, ResultsSource, Task, TaskId, Timestamp, WorkerId,
};
use drigs_core::state::Rejection;

/// Number of the latest attempts whose curves are joined, with those of the jobs that a task resumes.
const MAX_ATTEMPTS: usize = 50;
/// Time allowed for the curves of one task. Two rounds of reads fit in the timeout of a forwarded call.
const TIMEOUT: Duration = Duration::from_millis(3500);
/// The number of points that a task's curves share in an answer.
const MAX_POINTS: usize = 12_000;

/// An attempt, with its task's row and its job's spec.
type Source = (AttemptId, Arc<Task>, Arc<JobSpec>);

struct Query<'a> {
    reader: &'a OutputReader,
    named: Option<&'a Arc<NamedResults>>,
    filter: &'a CurveFilter,
}

/// Returns the curves of each selected task. A task whose curves cannot be read has the cause as its error.
pub async fn read(
    reader: &OutputReader,
    named: Option<&Arc<NamedResults>>,
    filter: CurveFilter,
) -> Result<Vec<TaskCurves>, ApiError> {
    let (job, spec) = (filter.job, runs::job(&reader.raft, filter.job).await?.spec);
    if let Some(index) = filter.tasks.iter().find(|index| !spec.indices().contains(**index)) {
        return Err(Rejection::UnknownTask(job, *index).into());
    }
    if filter.all_points && (filter.key.is_none() || filter.tasks.len() > 1) {
        return Err(invalid("all points can be read only for one key and one task"));
    }
    let query = Query { reader, named, filter: &filter };
    let read = |index| query.task(TaskId { job, index });
    stream::iter(filter.tasks.clone()).map(read).buffered(MAX_TASKS / 2).try_collect().await
}

impl Query<'_> {
    async fn task(&self, task: TaskId) -> Result<TaskCurves, ApiError> {
        let (mut sources, key) = (self.sources(task).await?, self.filter.key.as_deref());
        let has_too_many = sources.len() > MAX_ATTEMPTS;
        sources.truncate(MAX_ATTEMPTS);
        sources.reverse();
        let deadline = Instant::now() + if self.filter.all_points { 2 * TIMEOUT } else { TIMEOUT };
        let mut found = self.join(&sources, key.filter(|_| self.filter.all_points), deadline).await;
        if let Some(key) = key.filter(|key| {
            !key.is_empty()
                && found.lacks_curves
                && !found.curves.iter().any(select(&found.curves, key))
        }) {
            found = self.join(&sources, Some(key), deadline).await;
        }
        let is_meant = key.map(|key| select(&found.curves, key));
        for curve in
            found.curves.iter_mut().filter(|curve| is_meant.as_ref().is_some_and(|it| !it(curve)))
        {
            (curve.points, curve.abandoned) = Default::default();
        }
        if !self.filter.all_points {
            thin_all(&mut found.curves, MAX_POINTS);
        }
        // The curves that are left out are others than those asked for.
        let is_whole = found.lacks_curves
            && key.is_some()
            && found.curves.iter().any(|it| !it.points.is_empty());
        let error = found
            .error
            .take()
            .filter(|it| !(is_whole && it.starts_with("some curves are left out")));
        let too_many =
            has_too_many.then(|| format!("only the last {MAX_ATTEMPTS} attempts are shown"));
        Ok(TaskCurves { task_id: task.to_string(), error: error.or(too_many), ..found })
    }

    /// Returns the task's attempts, and then those of the job that it resumes, and so on, latest first.
    async fn sources(&self, mut task: TaskId) -> Result<Vec<Source>, ApiError> {
        let (raft, mut sources, mut last, mut before) =
            (&self.reader.raft, Vec::new(), u32::MAX, None);
        while sources.len() <= MAX_ATTEMPTS {
            let Ok(job) = runs::job(raft, task.job).await else { break };
            let row = match raft.read(|state| state.tasks.get(&task).cloned()) {
                Some(row) => Some(row),
                None => History::new(raft).task(task).await.map_err(store_error)?,
            };
            if let Some(row) = row.map(Arc::new) {
                let numbers = self.numbers(task, row.attempts, before).await?;
                let ids = numbers
                    .into_iter()
                    .rev()
                    .filter(|it| *it <= last)
                    .map(|number| AttemptId { task, number });
                sources.extend(
                    ids.take(MAX_ATTEMPTS + 1).map(|id| (id, row.clone(), job.spec.clone())),
                );
            }
            // A branch from a snapshot has only what its restored logs hold.
            let (remote, output) =
                (job.spec.remote(), job.spec.remote().resume_output.unwrap_or_default());
            let Some(resume) = remote
                .resume
                .as_ref()
                .filter(|_| !output.from_snapshot && job.started_at.is_some())
            else {
                break;
            };
            (last, before) = (output.attempt.unwrap_or(u32::MAX), job.started_at);
            task = TaskId { job: resume.job, index: resume.task.unwrap_or(task.index) };
        }
        Ok(sources)
    }

    /// Returns the numbers of a task's attempts, up to `latest`. With `before`, leaves out those that started after that time.
    async fn numbers(
        &self,
        task: TaskId,
        latest: u32,
        before: Option<Timestamp>,
    ) -> Result<BTreeSet<u32>, ApiError> {
        if before.is_none() && latest as usize <= MAX_ATTEMPTS {
            return Ok((1..=latest).collect());
        }
        // A restore from a backup skips many numbers.
        let (runs, _) =
            runs::list(&self.reader.raft, (task.job, Some(task.index), None), u32::MAX).await?;
        let started = runs.iter().filter(|run| before.is_none_or(|it| run.started_at <= it));
        Ok(started.map(|it| it.attempt.number).collect())
    }

    /// With `key`, the workers read that curve from the logs.
    async fn join(&self, sources: &[Source], key: Option<&str>, deadline: Instant) -> TaskCurves {
        let records =
            join_all(sources.iter().map(|it| timeout_at(deadline, self.record(it, key)))).await;
        let (mut joiner, mut failure) = (Joiner::default(), None);
        for ((id, ..), record) in sources.iter().zip(records) {
            match record.unwrap_or_else(|_| Err(unavailable("the read timed out"))) {
                Ok((record, problem)) => {
                    joiner.add(&id.to_string(), record);
                    failure = problem.or(failure);
                }
                Err(error) => failure = Some(format!("cannot read all curves: {}", error.message)),
            }
        }
        let found = joiner.finish();
        TaskCurves { error: failure.or(found.error), ..found }
    }

    /// Returns an attempt's curves. If its worker fails to read the logs on request, returns the stored curves and the cause.
    async fn record(
        &self,
        (id, row, spec): &Source,
        key: Option<&str>,
    ) -> Result<(TaskCurves, Option<String>), ApiError> {
        let stored = || of_attempt(self.reader, row, *id);
        let Some(results) = self.named else { return Ok((stored().await?, None)) };
        let (raft, asked) = (&self.reader.raft, self.filter.job);
        let mut named = results.source_of(id.task.job).await?;
        // A later source also counts for the resumed jobs, unless that would read another user's files.
        let is_inherited = named.is_none()
            && id.task.job != asked
            && runs::job(raft, id.task.job).await?.user == runs::job(raft, asked).await?.user;
        if is_inherited {
            named = results.source_of(asked).await?;
        }
        let answer = match (named, key) {
            (named, Some(key)) => {
                let source = named.map_or_else(|| ResultsSource::of(spec), |it| it.source);
                results.read_in_full(*id, spec, &source, key).await
            }
            (Some(named), None) => results.read(*id, spec, &named, Instant::now() + WAIT).await,
            (None, None) => None,
        };
        Ok(match answer {
            Some(Ok(reading)) if !reading.curves.is_empty() || key.is_none() && !is_inherited => {
                let found = TaskCurves::decode(&reading.curves)?;
                // A problem that names a log affects its curves too, unlike the limit on last values.
                let other = reading.results.error.clone().filter(|it| it.starts_with('`'));
                let error = found.error.clone().or(other);
                (TaskCurves { error, ..found }, None)
            }
            Some(Ok(_)) if self.filter.all_points => {
                let found = stored().await?;
                let is_thinned = found.curves.iter().any(|it| it.thinned);
                (
                    found,
                    is_thinned
                        .then(|| format!("the logs of attempt {id} no longer have this curve")),
                )
            }
            Some(Err(cause)) => (stored().await?, Some(cause)),
            Some(Ok(_)) | None => (stored().await?, None),
        })
    }
}

async fn of_attempt(
    reader: &OutputReader,
    row: &Task,
    id: AttemptId,
) -> Result<TaskCurves, ApiError> {
    let logs: Vec<BlobRef> = reader.raft.read(|state| {
        let all = state.task_blobs(id.task, BlobKind::Log);
        all.filter(|(key, log)| key.attempt == id.number && log.complete && !key.is_named_results())
            .map(|(_, log)| log.clone())
            .collect()
    });
    for BlobRef { owner, tree, .. } in &logs {
        let store = reader.storage.reader(owner.clone());
        let read =
            async { log::Log::open(Tree::open(&store, tree.root).await?).await?.curves().await };
        let read: blob::Result<_> = read.await;
        if let Some(bytes) = read? {
            return TaskCurves::decode(&bytes);
        }
    }
    let latest =
        last_attempt(row).filter(|it| it.number == id.number && logs.len() < it.parts.len());
    let Some((part, _)) = latest.and_then(|it| reader.sessions.results.first(id.task, it)) else {
        return Ok(TaskCurves::default());
    };
    match ask(reader, part.slice.worker, id).await {
        // Most finished attempts without a stored log had no curves.
        Err(error) if !part.is_live() && error.kind != ErrorKind::Internal => {
            Ok(TaskCurves::default())
        }
        answer => answer,
    }
}

async fn ask(
    reader: &OutputReader,
    worker: WorkerId,
    id: AttemptId,
) -> Result<TaskCurves, ApiError> {
    // A worker that knows no curves takes this for a request beyond the end of the output, and sends nothing.
    let request = LogRequest {
        attempt: Some(id.number),
        rank: Some(log::CURVES_RANK),
        from: u64::MAX / 2,
        ..LogRequest::new(id.task)
    };
    let (_, mut chunks) = reader.open_logs_on(worker, &request, true).await?;
    TaskCurves::decode(&chunks.try_next().await?.map(|it| it.bytes).unwrap_or_default())
}
