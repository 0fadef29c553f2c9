//! The results of attempts whose source was named after they had started.
//!
//! The source is stored as a log of the job, because a finished job's spec cannot change. An attempt's worker reads it on request, and
//! the reading of an attempt that has ended is stored too.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::{BoxFuture, Shared},
    stream,
};
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::keeper::{Keeper, Obstacle};
use crate::history::runs::{self, Run};
use drigs_client::api::output_files::{ReadRequest, Reading, WorkerRequest};
use drigs_client::api::{ApiError, TaskView};
use drigs_client::blob;
use drigs_core::model::{
    AttemptId, BlobKey, BlobRef, JobId, JobSpec, Results, ResultsSource, TaskId, Timestamp,
};

pub struct NamedResults {
    keeper: Arc<Keeper>,
    readings: Mutex<BTreeMap<AttemptId, Entry>>,
    permits: Semaphore,
}

/// A job's source, and when it was named.
#[derive(Clone)]
pub struct Named {
    pub source: ResultsSource,
    at: Timestamp,
}

type Answer = Result<Arc<Reading>, String>;

struct Entry {
    source: ResultsSource,
    /// The answer, and until when it is used.
    current: Shared<BoxFuture<'static, (Answer, Instant)>>,
    /// The answer to use while `current` is pending.
    previous: Option<Answer>,
}

/// How long a call waits for readings. They go on afterwards.
pub const WAIT: Duration = Duration::from_millis(2500);
/// A running attempt is read again after this time, or after ten times as long as the reading took.
const MIN_AGE: Duration = Duration::from_secs(2);
const MAX_AGE: Duration = Duration::from_secs(60);
const CONCURRENCY: usize = 8;
const MAX_RESUMES: usize = 50;
const PENDING: &str = "the logs are being read; ask again in a moment";

impl NamedResults {
    pub(super) fn new(keeper: Arc<Keeper>) -> Arc<NamedResults> {
        Arc::new(NamedResults {
            keeper,
            readings: Mutex::default(),
            permits: Semaphore::new(CONCURRENCY),
        })
    }

    /// Stores the job's new source, and begins to read it.
    pub async fn name(self: &Arc<Self>, job: JobId, source: ResultsSource) -> Result<(), ApiError> {
        let (all, _) = runs::list(&self.keeper.replica.raft, (job, None, None), u32::MAX).await?;
        let spec = runs::job(&self.keeper.replica.raft, job).await?.spec;
        self.store(source_key(job), &Reading { source: source.clone(), ..Reading::default() })
            .await?;
        let this = self.clone();
        // The workers may be gone by the time that someone asks.
        drigs_client::spawn(async move {
            for attempt in all.chunk_by(|a, b| a.attempt == b.attempt) {
                let _ = this.entry(attempt, &spec, &source).0.await;
            }
        });
        Ok(())
    }

    /// A job that resumes one of its user's jobs, and names no other source, has that job's.
    pub async fn source_of(&self, mut id: JobId) -> Result<Option<Named>, ApiError> {
        let raft = &self.keeper.replica.raft;
        for _ in 0..MAX_RESUMES {
            if let Some(blob) = self.keeper.stored(source_key(id)) {
                let stored = self.load(&blob).await?;
                return Ok(stored.map(|it| Named { source: it.source, at: blob.at }));
            }
            let job = runs::job(raft, id).await?;
            let Some(resume) = &job.spec.remote().resume else { break };
            let Ok(original) = runs::job(raft, resume.job).await else { break };
            if original.user != job.user
                || ResultsSource::of(&original.spec) != ResultsSource::of(&job.spec)
            {
                break;
            }
            id = resume.job;
        }
        Ok(None)
    }

    /// Returns `None` for an attempt that began with this source, or never began.
    pub async fn read(
        self: &Arc<Self>,
        id: AttemptId,
        spec: &JobSpec,
        named: &Named,
        deadline: Instant,
    ) -> Option<Answer> {
        let runs = match runs::of_attempt(&self.keeper.replica.raft, id).await {
            Ok(runs) => runs,
            Err(error) => return Some(Err(error.message)),
        };
        // An attempt that was being placed may have got the earlier spec.
        let is_later = runs.first()?.started_at.since(named.at).to_duration() > MAX_AGE;
        if is_later && ResultsSource::of(spec) == named.source {
            return None;
        }
        let (current, previous) = self.entry(&runs, spec, &named.source);
        let answer = timeout_at(deadline, current).await.ok().map(|it| it.0);
        Some(answer.or(previous).unwrap_or_else(|| Err(PENDING.to_owned())))
    }

    /// Replaces the results of `tasks`, if their job has a source that was named later.
    pub async fn overlay(
        self: &Arc<Self>,
        job: JobId,
        tasks: &mut [TaskView],
    ) -> Result<(), ApiError> {
        let Some(named) = self.source_of(job).await? else { return Ok(()) };
        let (spec, deadline) =
            (runs::job(&self.keeper.replica.raft, job).await?.spec, Instant::now() + WAIT);
        let shown = Vec::from_iter(tasks.iter_mut().filter(|it| it.started_at.is_some()));
        let ids = Vec::from_iter(
            shown
                .iter()
                .map(|it| AttemptId { task: TaskId { job, index: it.index }, number: it.attempt }),
        );
        let answers = stream::iter(ids)
            .map(|id| self.read(id, &spec, &named, deadline))
            .buffered(4 * CONCURRENCY);
        for (task, answer) in shown.into_iter().zip(answers.collect::<Vec<_>>().await) {
            match answer {
                None => {}
                Some(Ok(reading)) => task.results = Some(reading.results.clone()),
                Some(Err(cause)) => {
                    task.results = Some(Results {
                        error: Some(cause),
                        ..task.results.take().unwrap_or_default()
                    })
                }
            }
        }
        Ok(())
    }

    /// Has the worker read all points of the curves of `key`. Returns `None` for an attempt that never began.
    pub async fn read_in_full(
        &self,
        id: AttemptId,
        spec: &JobSpec,
        source: &ResultsSource,
        key: &str,
    ) -> Option<Answer> {
        let runs = runs::of_attempt(&self.keeper.replica.raft, id)
            .await
            .ok()
            .filter(|it| !it.is_empty())?;
        Some(
            self.ask(&runs, request(id, spec, source, Some(key)))
                .await
                .map(Arc::new)
                .map_err(describe),
        )
    }

    fn entry(
        self: &Arc<Self>,
        runs: &[Run],
        spec: &JobSpec,
        source: &ResultsSource,
    ) -> (Shared<BoxFuture<'static, (Answer, Instant)>>, Option<Answer>) {
        let (id, now, mut all) = (runs[0].attempt, Instant::now(), self.readings.lock());
        all.retain(|_, it| it.current.peek().is_none_or(|(_, until)| now < *until + MAX_AGE));
        let old = all.remove(&id).filter(|it| it.source == *source);
        let entry = match old {
            Some(old) if old.current.peek().is_none_or(|(_, until)| now < *until) => old,
            old => {
                let (this, runs, request) =
                    (self.clone(), runs.to_vec(), request(id, spec, source, None));
                let task = drigs_client::spawn(async move { this.fetch(&runs, request).await });
                let current = task
                    .map(|it| it.unwrap_or_else(|error| (Err(error.to_string()), Instant::now())))
                    .boxed()
                    .shared();
                // Only a future that is polled to its end can be peeked at.
                drigs_client::spawn(current.clone());
                Entry {
                    source: source.clone(),
                    current,
                    previous: old.and_then(|it| Some(it.current.peek()?.0.clone())),
                }
            }
        };
        let found = (entry.current.clone(), entry.previous.clone());
        all.insert(id, entry);
        found
    }

    async fn fetch(&self, runs: &[Run], request: ReadRequest) -> (Answer, Instant) {
        let (_permit, key) =
            (self.permits.acquire().await, BlobKey::named_results(runs[0].attempt));
        let began = Instant::now();
        if let Some(blob) = self.keeper.stored(key)
            && let Ok(Some(stored)) = self.load(&blob).await
            && stored.source == request.source
        {
            return (Ok(Arc::new(stored)), began + MAX_AGE);
        }
        let answer = self.ask(runs, request).await;
        if let Some(reading) = answer.as_ref().ok().filter(|_| runs.iter().all(|it| !it.is_running))
        {
            // Otherwise the worker is asked again.
            let _ = self.store(key, reading).await;
        }
        let age = if runs.iter().any(|it| it.is_running) {
            MIN_AGE.max(began.elapsed() * 10)
        } else {
            MIN_AGE
        };
        (answer.map(Arc::new).map_err(describe), Instant::now() + age.min(MAX_AGE))
    }

    /// The first node with values counts.
    async fn ask(&self, runs: &[Run], request: ReadRequest) -> Result<Reading, Obstacle> {
        let mut first = None;
        for run in runs {
            let bytes =
                self.keeper.answer(run, WorkerRequest::ReadResults(request.clone())).await?;
            let invalid =
                || Obstacle::Permanent(format!("the answer of {} is invalid", run.worker));
            let reading = Reading::decode(&bytes).ok_or_else(invalid)?;
            if !reading.results.values.is_empty() || !reading.curves.is_empty() {
                return Ok(reading);
            }
            first.get_or_insert(reading);
        }
        Ok(first.unwrap_or_default())
    }

    async fn store(&self, key: BlobKey, reading: &Reading) -> Result<(), ApiError> {
        let Keeper { storage, replica, .. } = &*self.keeper;
        let store = storage.writer(runs::job(&replica.raft, key.job).await?.user)?;
        let tree = blob::append(&store, None, "results", reading.encode().into()).await?;
        storage.attach(key, tree.root, true).await
    }

    async fn load(&self, blob: &BlobRef) -> blob::Result<Option<Reading>> {
        let tree = self.keeper.open(blob).await?;
        Ok(Reading::decode(
            &tree.read(0..tree.summary().size).try_collect::<Vec<_>>().await?.concat(),
        ))
    }
}

fn source_key(job: JobId) -> BlobKey {
    BlobKey::named_results(AttemptId { task: TaskId { job, index: 0 }, number: 0 })
}

fn request(
    id: AttemptId,
    spec: &JobSpec,
    source: &ResultsSource,
    key: Option<&str>,
) -> ReadRequest {
    let of_task = |path: &String| {
        spec.sweep.as_ref().map_or_else(
            || path.clone(),
            |it| it.path(path, id.task.index, drigs_core::model::escape_glob),
        )
    };
    ReadRequest {
        source: ResultsSource { path: source.path.as_ref().map(of_task), ..source.clone() },
        key: key.map(str::to_owned),
        only_numbers: !spec.remote().secrets.is_empty(),
    }
}

fn describe(obstacle: Obstacle) -> String {
    format!("cannot read the logs: {}", obstacle.cause())
}
