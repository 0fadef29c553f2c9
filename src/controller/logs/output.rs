//! Finds the worker that has a task's output, and streams the output from it or from the blob store.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt, stream};

use crate::raft::Raft;
use crate::{
    blobs::Storage,
    calls::replica::store_error,
    history::History,
    logs::{log_tail, stored_log::StoredLog},
    workers::hub::Sessions,
};
use drigs_client::api::{
    ApiError, ErrorKind, ErrorReason, LogChunk, LogRequest, LogStream, TargetRef,
};
use drigs_client::rpc::session::ControllerMessage;
use drigs_core::model::{
    Attempt, AttemptId, ClusterEvent, EndReason, Ending, EventKind, Part, PartStatus, Tail, Task,
    TaskId, TaskStatus, WorkerId, WorkerName,
};
use drigs_core::state::Rejection;

/// Time allowed for a worker to open a requested log stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a worker to open a log stream when the blob store has a partial copy of the log. It is shorter than usual, because
/// that copy can be served instead.
const STORED_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of workers to ask at once when it is not known which of them has an attempt's output.
const SEARCH_CONCURRENCY: usize = 32;

#[derive(Debug)]
pub struct OutputReader {
    pub raft: Raft,
    pub sessions: Arc<Sessions>,
    pub storage: Storage,
}

impl OutputReader {
    /// Opens the output of the requested attempt, or else of the latest attempt that has any.
    pub(crate) async fn open_logs(&self, request: LogRequest) -> Result<LogStream, ApiError> {
        let task = request.task;
        let in_memory = self.raft.read(|state| state.tasks.get(&task).cloned());
        let row = match in_memory {
            Some(row) => Some(row),
            None => History::new(&self.raft).task(task).await.map_err(store_error)?,
        };
        let Some(row) = row else { return Err(self.unstarted_error(task).await) };
        // A worker may not have deleted its copy yet.
        let number = u32::try_from(task.job.0);
        if self.raft.read(|state| number.is_ok_and(|it| state.counters.deleted_jobs.contains(it))) {
            return Err(not_found(format!(
                "the output of job {} was deleted with `drigs storage delete`",
                task.job
            )));
        }
        let is_known = |number: &u32| (1..=row.attempts).contains(number);
        if let Some(wanted) = request.attempt.filter(|wanted| !is_known(wanted)) {
            let latest = row.attempts;
            return Err(not_found(format!(
                "task {task} has no attempt {wanted}: its latest attempt is {latest}"
            )));
        }
        let is_wanted = |it: &&Attempt| request.attempt.is_none_or(|wanted| wanted == it.number);
        let Some(latest) = last_attempt(&row).filter(is_wanted) else {
            let number = request.attempt.unwrap_or(row.attempts);
            return match self.find_output(&request, row.attempts).await {
                Err(error) if error.kind == ErrorKind::NotFound && row.never_started(number) => {
                    without_output(&request)
                }
                opened => opened,
            };
        };
        match self.open_latest(latest, &request).await {
            // The latest attempt has not started, so fall back to an earlier one.
            Err(error)
                if latest.started_at.is_none()
                    && latest.number > 1
                    && request.attempt.is_none() =>
            {
                let earlier = self.find_output(&request, latest.number - 1).await;
                earlier.or(Err(error))
            }
            opened => opened,
        }
    }

    /// Opens the latest attempt's output. If the worker is gone or has deleted the output, serves the uploaded log, or else
    /// the last lines that were reported with the result.
    async fn open_latest(
        &self,
        latest: &Attempt,
        request: &LogRequest,
    ) -> Result<LogStream, ApiError> {
        let attempt = AttemptId { task: request.task, number: latest.number };
        let part = part_with_output(request.task, latest, request)?;
        let ending = part.ending();
        let node = (0..)
            .zip(&latest.parts)
            .find(|(_, it)| it.slice.worker == part.slice.worker)
            .map(|(node, _)| node);
        let stored = self
            .raft
            .read(|state| StoredLog::find(state, request, latest.number..=latest.number, node));
        // Name the attempt explicitly. Otherwise a worker that has deleted this attempt's output would send an earlier one's.
        let exact = LogRequest {
            attempt: stored.as_ref().map(|_| latest.number).or(request.attempt),
            ..request.clone()
        };
        let opened = self
            .open_logs_on(part.slice.worker, &exact, stored.is_some())
            .await
            .map(|opened| opened.1);
        if let Some(start_error) = ending.and_then(|ending| log_tail::start_error(attempt, ending))
        {
            let printed = match opened {
                Ok(output) => non_empty(output).await,
                Err(_) => None,
            };
            return Ok(printed.unwrap_or_else(|| {
                single_chunk(log_tail::to_chunk(&start_error, attempt, request, ""))
            }));
        }
        let error = match opened {
            Ok(output) => return Ok(output),
            Err(error) if error.kind == ErrorKind::NotFound => {
                self.absent_error(attempt, latest, part)
            }
            Err(error) => error,
        };
        let tail = ending.and_then(|ending| ending.tail.as_deref());
        let is_whole = tail.is_some_and(|tail| tail.is_whole() && tail.rank.is_none());
        let opened = match stored.filter(|it| it.is_complete() || !is_whole) {
            // The worker may return with more output, so the client must keep trying.
            Some(stored) if request.follow && part.is_live() && !stored.is_complete() => {
                if request.attempt.is_some() && request.from > 0 {
                    return Err(error);
                }
                let output = stored.open(&self.storage, request, String::new()).await?;
                return Ok(output.chain(stream::iter([Err(error)])).boxed());
            }
            Some(stored) => {
                stored.open(&self.storage, request, unfinished_note(&error, tail, request)).await
            }
            None => Err(error.clone()),
        };
        // Another node can fail while this one still downloads, and so has no output.
        let has_no_command = latest.is_coordinated && latest.common_start.is_none();
        let has_failed =
            |it: &Part| it.ending().is_some_and(|it| log_tail::start_error(attempt, it).is_some());
        let is_absent = error.kind == ErrorKind::NotFound
            || (error.kind == ErrorKind::Conflict && latest.parts.iter().any(has_failed));
        let unstarted = (has_no_command && ending.is_some() && is_absent)
            .then(|| log_tail::notice("the attempt ended before its command started"));
        opened.or_else(|cause| {
            Ok(single_chunk(log_tail::to_chunk(
                tail.or(unstarted.as_ref()).ok_or(cause)?,
                attempt,
                request,
                &error.message,
            )))
        })
    }

    /// Opens the output of an earlier attempt (run) of a task, from the blob store or from a worker. If the request names no
    /// attempt, opens the newest one whose output can be found, searching back from the attempt number `latest`.
    async fn find_output(&self, request: &LogRequest, latest: u32) -> Result<LogStream, ApiError> {
        let attempts = request.attempt.map_or(1..=latest, |wanted| wanted..=wanted);
        let (wanted, node) = (*attempts.end(), request.rank.is_none().then_some(request.node));
        let stored = self.raft.read(|state| StoredLog::find(state, request, attempts, node));
        if let Some(stored) =
            stored.as_ref().filter(|it| it.attempt.number == wanted && it.is_complete())
            && let Ok(output) = stored.open(&self.storage, request, String::new()).await
        {
            return Ok(output);
        }
        let found = self.ask_workers(request, wanted, stored.is_some()).await;
        let Some(stored) = stored else { return found.map(|(_, output)| output) };
        let error = match found {
            Ok((number, output)) if number >= stored.attempt.number => return Ok(output),
            Err(error) if stored.attempt.number == wanted => error,
            Ok(_) | Err(_) => not_found(format!(
                "no connected worker has the output of attempt {}",
                stored.attempt
            )),
        };
        stored.open(&self.storage, request, unfinished_note(&error, None, request)).await
    }

    /// Asks all connected workers for the output of an earlier attempt (run) of a task, because the cluster state no longer records
    /// where it ran.
    ///
    /// The search stops as soon as a worker has the attempt number `wanted`. Otherwise it takes the newest matching attempt that
    /// any worker has. Returns that attempt's number and output.
    async fn ask_workers(
        &self,
        request: &LogRequest,
        wanted: u32,
        is_stored: bool,
    ) -> Result<(u32, LogStream), ApiError> {
        let open =
            |worker| async move { (worker, self.open_logs_on(worker, request, is_stored).await) };
        let workers = stream::iter(self.sessions.connected());
        let mut results = workers.map(open).buffer_unordered(SEARCH_CONCURRENCY);
        let mut best: Option<(u32, LogStream)> = None;
        let mut without = BTreeSet::new();
        while let Some((worker, result)) = results.next().await {
            match result {
                Ok((number, output)) => {
                    if best.as_ref().is_none_or(|(best, _)| number > *best) {
                        best = Some((number, output));
                    }
                    if number >= wanted {
                        break;
                    }
                }
                Err(error) if error.kind == ErrorKind::NotFound => _ = without.insert(worker),
                // This worker did not respond, and may still have the output.
                Err(_) => {}
            }
        }
        let attempt = AttemptId { task: request.task, number: wanted };
        best.ok_or_else(|| self.search_error(attempt, &without))
    }

    /// Asks `worker` to stream a task's output. Returns the stream and the number of the attempt that wrote it.
    pub(super) async fn open_logs_on(
        &self,
        worker: WorkerId,
        request: &LogRequest,
        is_stored: bool,
    ) -> Result<(u32, LogStream), ApiError> {
        let (pending, mut chunks) = self.sessions.logs.register(worker);
        let (stream, request) = (pending.stream, request.clone());
        let unavailable = |what: &str| {
            let name = self.name_of(worker);
            ApiError::new(ErrorKind::Unavailable, format!("worker {name} {what}"))
                .with_reason(ErrorReason::WorkerUnreachable)
        };
        if !self.sessions.send(worker, ControllerMessage::OpenLog { stream, request }) {
            return Err(unavailable("has the output but is not connected"));
        }
        let timeout = if is_stored { STORED_TIMEOUT } else { OPEN_TIMEOUT };
        let first = tokio::time::timeout(timeout, chunks.recv()).await;
        let first = first.ok().flatten();
        let first = first.ok_or_else(|| unavailable("did not send the output in time"))??;
        let number = first.attempt.number;
        let rest = tokio_stream::wrappers::ReceiverStream::new(chunks);
        Ok((number, stream::iter([Ok(first)]).chain(rest).boxed()))
    }

    /// Returns the error for a connected worker that has no output of the latest attempt.
    fn absent_error(&self, id: AttemptId, attempt: &Attempt, part: &Part) -> ApiError {
        let worker = self.name_of(part.slice.worker);
        match (&part.status, attempt.started_at) {
            (PartStatus::Assigned, None) => not_started(id.task),
            (PartStatus::Assigned, Some(_)) => {
                not_found(format!("attempt {id} has not started on worker {worker} yet"))
            }
            (PartStatus::Ended(_), None) => never_started(id),
            (PartStatus::Running | PartStatus::Ended(_), _) => {
                not_found(format!("worker {worker} no longer has the output of attempt {id}"))
            }
        }
    }

    /// Returns the error to report when no worker supplied the output of an attempt. `without` is the set of workers that replied
    /// that they do not have the output.
    fn search_error(&self, attempt: AttemptId, without: &BTreeSet<WorkerId>) -> ApiError {
        let is_start = |it: &ClusterEvent| matches!(&it.what, EventKind::Started { attempt: id, .. } if *id == attempt);
        let found = self.raft.events().read(None, 1, is_start);
        let ran_on = found.happenings.first().map_or(&[][..], |(_, it)| it.what.workers());
        let is_unreachable =
            |name: &&WorkerName| !without.iter().any(|id| self.name_of(*id) == **name);
        let unreachable: Vec<&str> =
            ran_on.iter().filter(is_unreachable).map(WorkerName::as_str).collect();
        if !unreachable.is_empty() {
            // Not `Unavailable`: clients should not retry, because the task has moved or finished.
            return not_found(format!(
                "attempt {attempt} ran on {}, which is unreachable",
                unreachable.join(" and ")
            ));
        }
        let names: Vec<&str> = ran_on.iter().map(WorkerName::as_str).collect();
        not_found(match names.is_empty() {
            true => format!("no connected worker has the output of attempt {attempt}"),
            false => format!(
                "attempt {attempt} ran on {}, which no longer has its output",
                names.join(" and ")
            ),
        })
    }

    /// Returns the error for a request for the output of a task that never started or does not exist.
    async fn unstarted_error(&self, task: TaskId) -> ApiError {
        let in_memory = self.raft.read(|state| state.jobs.get(&task.job).cloned());
        let job = match in_memory {
            Some(job) => Ok(Some(job)),
            None => History::new(&self.raft).job(task.job).await,
        };
        let job = match job {
            Ok(Some(job)) => job,
            Ok(None) => return Rejection::UnknownJob(task.job).into(),
            Err(error) => return store_error(error),
        };
        if !job.spec.indices().contains(task.index) {
            return Rejection::UnknownTask(task.job, task.index).into();
        }
        if job.spec.command == [drigs_core::model::submit_context::REDACTED] {
            return ApiError::new(
                ErrorKind::Conflict,
                format!("the output of task {task} was deleted with its user"),
            );
        }
        let finished = [&job.completed, &job.failed, &job.cancelled];
        match finished.iter().any(|tasks| tasks.contains(task.index)) {
            true => ApiError::new(
                ErrorKind::Conflict,
                format!("task {task} never started, so it has no output"),
            ),
            false => not_started(task),
        }
    }

    fn name_of(&self, worker: WorkerId) -> WorkerName {
        let name = self.raft.read(|state| state.workers.get(&worker).map(|row| row.name.clone()));
        name.unwrap_or_else(|| WorkerName::new(worker.to_string()))
    }
}

/// Returns how a failed task ended, and its last output lines for `drigs explain`, with the `drigs logs` command that shows the rest.
pub(crate) async fn failure_excerpt(
    raft: &Raft,
    task: TaskId,
    name: TargetRef,
) -> Result<Option<(Ending, Vec<String>)>, ApiError> {
    let row = History::new(raft).task(task).await.map_err(store_error)?;
    let Some(TaskStatus::Ended { attempt: Some(attempt), ending }) = row.map(|it| it.status) else {
        return Ok(None);
    };
    let outcomes = attempt.parts.iter().filter_map(Part::ending);
    let is_quoted = |it: &&Ending| {
        it.message.as_ref().zip(ending.message.as_ref()).is_some_and(|it| it.1.starts_with(it.0))
    };
    let quoted = outcomes.clone().filter(is_quoted);
    let mut causes = quoted.chain(outcomes.filter(|it| it.reason == ending.reason));
    let lines = match causes.find_map(|it| it.tail.as_deref()) {
        // The start error is already part of the explanation.
        _ if ending.reason == EndReason::StartFailed => Vec::new(),
        Some(tail) => log_tail::excerpt(tail, name),
        None => vec![format!("`drigs logs {name}` shows the output")],
    };
    Ok(Some((ending, lines)))
}

pub(crate) fn last_attempt(row: &Task) -> Option<&Attempt> {
    match &row.status {
        TaskStatus::Active(attempt) => Some(attempt),
        TaskStatus::Ended { attempt, .. } => attempt.as_ref(),
        TaskStatus::Queued { .. } => None,
    }
}

fn not_found(what: String) -> ApiError {
    ApiError::new(ErrorKind::NotFound, what)
}

/// Answers a request for an attempt that ended before it started, or for a task whose last attempt did.
fn without_output(request: &LogRequest) -> Result<LogStream, ApiError> {
    let Some(number) = request.attempt else { return Err(not_started(request.task)) };
    let attempt = AttemptId { task: request.task, number };
    match request.follow {
        // After an error, a client that follows the output would wait for this attempt to start.
        true => Ok(single_chunk(LogChunk {
            attempt,
            offset: 0,
            bytes: Vec::new(),
            dropped: 0,
            times: Vec::new(),
        })),
        false => Err(never_started(attempt)),
    }
}

fn never_started(id: AttemptId) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("attempt {id} never started, so it has no output"))
}

fn not_started(task: TaskId) -> ApiError {
    let message = format!(
        "task {task} has not started yet, so it has no output; `drigs explain {task}` shows why it is waiting"
    );
    ApiError::new(ErrorKind::Conflict, message)
}

/// Returns the notice to append to a partly uploaded log. It says that later output is missing, and why the worker cannot send it.
fn unfinished_note(error: &ApiError, tail: Option<&Tail>, request: &LogRequest) -> String {
    let note = format!("drigs: {}; any later output was not uploaded", error.message);
    match tail.filter(|tail| tail.rank.is_none() || tail.rank == request.rank) {
        Some(tail) => {
            format!("{note}, except for these last lines of the job's output\n{}", tail.text)
        }
        None => note + "\n",
    }
}

fn single_chunk(chunk: LogChunk) -> LogStream {
    stream::iter([Ok(chunk)]).boxed()
}

/// Waits for the first chunk of a log stream. Returns the whole stream, or `None` if it starts with no data or with an error.
async fn non_empty(mut output: LogStream) -> Option<LogStream> {
    let first = output.next().await?.ok().filter(|chunk| !chunk.bytes.is_empty())?;
    Some(stream::iter([Ok(first)]).chain(output).boxed())
}

/// Finds the node of an attempt that has the requested output: by rank if the request names one, or else by node index.
fn part_with_output<'a>(
    task: TaskId,
    latest: &'a Attempt,
    request: &LogRequest,
) -> Result<&'a Part, ApiError> {
    if let Some(rank) = request.rank {
        let after = |part: &Part| part.slice.first_rank + part.slice.ranks;
        let has = |part: &&Part| (part.slice.first_rank..after(part)).contains(&rank);
        let world = latest.parts.iter().map(after).max().unwrap_or(1);
        return latest.parts.iter().find(has).ok_or_else(|| {
            not_found(format!("task {task} has no rank {rank}: its highest rank is {}", world - 1))
        });
    }
    latest.parts.get(request.node as usize).ok_or_else(|| {
        let last = latest.parts.len() - 1;
        not_found(format!("task {task} has no node {}: its last node is {last}", request.node))
    })
}
