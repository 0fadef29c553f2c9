//! Chooses where each finished task is copied from: its stored artifacts, the directory that its worker keeps, or its stored
//! output files.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};

use super::worker::worker_sources;
use crate::context::pages;
use crate::{Failure, Session};
use drigs_client::api::{Api, ErrorKind, MAX_PAGE_SIZE, TargetRef, TaskFilter};
use drigs_client::blob::{self, Error, Source, StoredFiles, Walked};
use drigs_core::model::{AttemptId, Collect as _, Layout, TaskId, TaskState};

/// One attempt of each task that is copied.
#[derive(Default)]
pub struct Attempts {
    /// Each attempt and its number of nodes, by task index.
    latest: BTreeMap<u32, (AttemptId, u32)>,
    /// Whether a whole array is copied.
    pub is_array: bool,
    /// Whether an attempt's number of nodes is not known, so that only the first is read.
    pub may_lack_nodes: bool,
}

/// A copy of one path from a job's finished tasks.
pub struct Finished<'a> {
    pub api: &'a dyn Api,
    pub attempts: Attempts,
    /// `None` if only the workers are read.
    pub stored: Option<StoredFiles>,
    /// The stored output files, for the tasks whose workers cannot be read.
    pub output: Option<StoredFiles>,
    pub path: PathBuf,
    pub node: Option<u32>,
    /// Set once a worker has sent the path.
    pub used_worker: Arc<AtomicBool>,
}

impl Attempts {
    /// Lists the attempts of `target` with this `number`, or else the last that ran. There are none once the job's record is deleted.
    pub async fn find(
        target: TargetRef,
        number: Option<u32>,
        session: &Session<'_>,
    ) -> Result<Attempts, Failure> {
        let (job, index) = (target.job(), target.index());
        let detail = match session.api.job(job, session.consistency).await {
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(Attempts::default()),
            detail => detail?,
        };
        if let Some(index) = index.filter(|it| !detail.spec.indices().contains(*it)) {
            return Err(Failure::not_found(format!("job {job} has no task {index}")));
        }
        let is_array = detail.job.is_array && index.is_none();
        let states = match is_array && number.is_none() {
            true => vec![TaskState::Completed, TaskState::Failed, TaskState::Cancelled],
            false => Vec::new(),
        };
        let filter = TaskFilter { job, index, states, limit: MAX_PAGE_SIZE, after: None };
        let mut found = Attempts { is_array, ..Attempts::default() };
        let mut tasks = pages::tasks(session.api, filter, session.consistency);
        while let Some(task) = tasks.try_next().await? {
            if let Some(number) = number.filter(|it| !is_array && !(1..=task.attempt).contains(it))
            {
                let message = format!(
                    "job {target} has no attempt {number}; `drigs events --job {job}` lists them"
                );
                return Err(Failure::not_found(message));
            }
            let number = number.or(task.earlier_run).unwrap_or(task.attempt);
            let nodes = match task.worker_names.len() as u32 {
                _ if number == 0 || number > task.attempt => continue,
                nodes @ 1.. if number == task.attempt => nodes,
                _ => {
                    found.may_lack_nodes |= detail.spec.layout == Layout::Anywhere;
                    detail.spec.nodes()
                }
            };
            let id = AttemptId { task: TaskId { job, index: task.index }, number };
            found.latest.insert(task.index, (id, nodes));
        }
        Ok(found)
    }

    pub fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }
}

impl Finished<'_> {
    /// Returns the sources of all tasks, in order.
    pub fn sources(&self) -> BoxStream<'_, blob::Result<Source>> {
        let stored = self.stored.iter().flat_map(StoredFiles::tasks);
        let tasks = stored.chain(self.attempts.latest.keys().copied()).into_set();
        stream::iter(tasks).then(move |task| self.task_sources(task)).flatten().boxed()
    }

    async fn task_sources(&self, task: u32) -> BoxStream<'_, blob::Result<Source>> {
        let (stored, stored_attempt) = match &self.stored {
            Some(files) => (files.task_sources(task, &self.path).await, files.attempt_of(task)),
            None => (Vec::new(), None),
        };
        let has_path = stored.iter().any(|it| !matches!(it, Err(Error::NotFound(_))));
        let latest = self.attempts.latest.get(&task).copied();
        // If the latest attempt could not upload, the stored files are those of an earlier one.
        let is_needed = |(id, _): &(AttemptId, u32)| !has_path || stored_attempt < Some(id.number);
        let Some((attempt, nodes)) = latest.filter(is_needed) else {
            return stream::iter(stored).boxed();
        };
        let label = self.attempts.is_array.then_some(task);
        let mut kept = worker_sources(self.api, attempt, nodes, self.node, self.path.clone());
        let first = kept.next().await;
        if let Some(Err(_)) = &first
            && let Some(output) =
                self.output.as_ref().filter(|it| it.attempt_of(task) == Some(attempt.number))
        {
            return stream::iter(output.task_sources(task, &self.path).await).boxed();
        }
        if has_path && let Some(Err(cause)) = &first {
            let warning = format!(
                "copied the artifacts of an earlier attempt, because attempt {attempt} stored none: {cause}"
            );
            let warn = move |mut walked: Walked| {
                walked.skipped.push(warning);
                walked
            };
            let sources = stream::iter(stored).map(move |source| {
                let warn = warn.clone();
                source.map(|source| source.map(label, move |read| read.map(warn)))
            });
            return sources.boxed();
        }
        let mut absent = stored.into_iter().find_map(Result::err).map(|error| error.to_string());
        if let Some(text) = absent.as_mut().filter(|_| attempt.number > 1) {
            *text += &format!(". This was attempt {}; --attempt N reads another", attempt.number);
        }
        let sources = stream::iter(first).chain(kept);
        sources.map(move |source| self.adapt(source, label, absent.clone())).boxed()
    }

    /// Prepares a worker's source for the copy. `absent` says why the stored artifacts were not used. A worker that cannot be read
    /// then counts as one more place without the path, so that it does not stop the copy of an array.
    fn adapt(
        &self,
        source: blob::Result<Source>,
        label: Option<u32>,
        absent: Option<String>,
    ) -> blob::Result<Source> {
        let is_fallback = absent.is_some();
        let not_found = move |cause: String| {
            Error::NotFound(match absent {
                Some(absent) => format!("{cause}. There is no stored copy: {absent}"),
                None => cause,
            })
        };
        let source = match source {
            Err(Error::Store(error))
                if error.kind == ErrorKind::NotFound
                    || (is_fallback && error.kind != ErrorKind::Denied) =>
            {
                return Err(not_found(error.message));
            }
            source => source?,
        };
        let used_worker = self.used_worker.clone();
        Ok(source.map(label, move |read| match read {
            Err(Error::NotFound(cause)) => Err(not_found(cause)),
            read => read.inspect(|_| used_worker.store(true, Relaxed)),
        }))
    }
}
