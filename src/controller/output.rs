//! Finds the worker that has a task's output, and streams the output from it.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream};

use crate::controller::{
    local::{Local, unread},
    remains,
};
use crate::model::{
    Attempt, AttemptId, EndReason, Happening, Part, PartStatus, Task, TaskId, TaskStatus, What,
    WorkerId, WorkerName,
};
use crate::rpc::{
    api::{ApiError, ErrorKind, LogChunk, LogRequest, LogStream, TargetRef},
    session::ControllerMessage,
};
use crate::state::Rejection;

/// Time allowed for a worker to open a requested log stream.
const LOG_DEADLINE: Duration = Duration::from_secs(10);
/// Number of workers that are searched concurrently for an output.
const ASKED_AT_ONCE: usize = 32;

impl Local {
    /// Opens the output of the requested attempt, or else of the latest attempt that has any.
    pub(super) async fn open_logs(&self, request: LogRequest) -> Result<LogStream, ApiError> {
        let task = request.task;
        let in_memory = self.raft.read(|state| state.tasks.get(&task).cloned());
        let row = match in_memory {
            Some(row) => Some(row),
            None => self.raft.history().task(task).await.map_err(unread)?,
        };
        let Some(row) = row else { return Err(self.why_never_started(task).await) };
        let is_known = |number: &u32| (1..=row.attempts).contains(number);
        if let Some(wanted) = request.attempt.filter(|wanted| !is_known(wanted)) {
            let latest = row.attempts;
            return Err(missing(format!(
                "task {task} has no attempt {wanted}: its latest is {latest}"
            )));
        }
        let is_wanted = |it: &&Attempt| request.attempt.is_none_or(|wanted| wanted == it.number);
        let Some(latest) = last_attempt(&row).filter(is_wanted) else {
            return self.find_output(&request, row.attempts).await;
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

    /// Opens the latest attempt's output. Falls back to the stored tail if the worker is gone or has deleted the output.
    async fn open_latest(
        &self,
        latest: &Attempt,
        request: &LogRequest,
    ) -> Result<LogStream, ApiError> {
        let attempt = AttemptId { task: request.task, number: latest.number };
        let part = part_with_output(request.task, latest, request)?;
        let ending = part.ending();
        let opened = self.open_logs_on(part.slice.worker, request).await.map(|opened| opened.1);
        if let Some(why) = ending.and_then(|ending| remains::start_error(attempt, ending)) {
            let printed = match opened {
                Ok(output) => if_any(output).await,
                Err(_) => None,
            };
            return Ok(printed.unwrap_or_else(|| only(remains::of(&why, attempt, request, ""))));
        }
        opened.or_else(|error| {
            let error = match error.kind {
                ErrorKind::NotFound => self.why_absent(attempt, latest, part),
                _ => error,
            };
            let tail = ending.and_then(|ending| ending.tail.as_deref());
            let tail = tail.ok_or_else(|| error.clone())?;
            Ok(only(remains::of(tail, attempt, request, &error.message)))
        })
    }

    /// Searches all workers for the output of an earlier attempt, whose placement is no longer in the state. `latest` is the
    /// highest attempt number to expect.
    async fn find_output(&self, request: &LogRequest, latest: u32) -> Result<LogStream, ApiError> {
        let ask = |worker| async move { (worker, self.open_logs_on(worker, request).await) };
        let workers = stream::iter(self.sessions.connected());
        let mut answers = workers.map(ask).buffer_unordered(ASKED_AT_ONCE);
        let wanted = request.attempt.unwrap_or(latest);
        let mut best: Option<(u32, LogStream)> = None;
        let mut without = BTreeSet::new();
        while let Some((worker, answer)) = answers.next().await {
            match answer {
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
        best.map(|(_, output)| output).ok_or_else(|| self.why_not_found(attempt, &without))
    }

    /// Returns lines for `drigs explain` with the stored end of a failed task's output, and the command that shows the rest.
    pub(super) async fn last_words(
        &self,
        task: TaskId,
        name: TargetRef,
    ) -> Result<Vec<String>, ApiError> {
        let row = self.raft.history().task(task).await.map_err(unread)?;
        let Some(TaskStatus::Ended { attempt: Some(attempt), ending }) = row.map(|it| it.status)
        else {
            return Ok(Vec::new());
        };
        let endings = attempt.parts.iter().filter_map(Part::ending);
        let mut guilty = endings.filter(|it| it.reason == ending.reason);
        Ok(match guilty.find_map(|it| it.tail.as_deref()) {
            // The start error is already part of the explanation.
            _ if ending.reason == EndReason::StartFailed => Vec::new(),
            Some(tail) => remains::last_words(tail, name),
            None => vec![format!("`drigs logs {name}` shows the output")],
        })
    }

    /// Opens the output on `worker`. Returns the attempt number and the stream.
    async fn open_logs_on(
        &self,
        worker: WorkerId,
        request: &LogRequest,
    ) -> Result<(u32, LogStream), ApiError> {
        let (awaited, mut chunks) = self.sessions.logs.expect(worker);
        let (stream, request) = (awaited.stream, request.clone());
        let unavailable = |what: &str| {
            let name = self.name_of(worker);
            ApiError::new(ErrorKind::Unavailable, format!("worker {name} {what}"))
        };
        if !self.sessions.send(worker, ControllerMessage::OpenLog { stream, request }) {
            return Err(unavailable("has the output but is not connected"));
        }
        let first = tokio::time::timeout(LOG_DEADLINE, chunks.recv()).await;
        let first = first.ok().flatten();
        let first = first.ok_or_else(|| unavailable("did not send the output in time"))??;
        let number = first.attempt.number;
        let rest = tokio_stream::wrappers::ReceiverStream::new(chunks);
        Ok((number, stream::iter([Ok(first)]).chain(rest).boxed()))
    }

    /// Returns the error for a connected worker that has no output of the latest attempt.
    fn why_absent(&self, id: AttemptId, attempt: &Attempt, part: &Part) -> ApiError {
        let worker = self.name_of(part.slice.worker);
        match (&part.status, attempt.started_at) {
            (PartStatus::Assigned, None) => not_yet(id.task),
            (PartStatus::Assigned, Some(_)) => {
                missing(format!("attempt {id} has not started on worker {worker} yet"))
            }
            (PartStatus::Ended(_), None) => {
                let message = format!("attempt {id} never started, so it has no output");
                ApiError::new(ErrorKind::Conflict, message)
            }
            (PartStatus::Running | PartStatus::Ended(_), _) => {
                missing(format!("worker {worker} no longer has the output of attempt {id}"))
            }
        }
    }

    /// Returns the error for a failed search. `without` lists the workers that replied that they do not have the output.
    fn why_not_found(&self, attempt: AttemptId, without: &BTreeSet<WorkerId>) -> ApiError {
        let is_its_start = |it: &Happening| matches!(&it.what, What::Started { attempt: id, .. } if *id == attempt);
        let told = self.raft.chronicle().read(None, 1, is_its_start);
        let ran_on = told.happenings.first().map_or(&[][..], |(_, it)| it.what.workers());
        let is_silent = |name: &&WorkerName| !without.iter().any(|id| self.name_of(*id) == **name);
        let silent: Vec<&str> = ran_on.iter().filter(is_silent).map(WorkerName::as_str).collect();
        if !silent.is_empty() {
            // Not `Unavailable`: clients should not retry, because the task has moved or finished.
            return missing(format!(
                "attempt {attempt} ran on {}, which is unreachable",
                silent.join(" and ")
            ));
        }
        let names: Vec<&str> = ran_on.iter().map(WorkerName::as_str).collect();
        missing(match names.is_empty() {
            true => format!("no connected worker has the output of attempt {attempt}"),
            false => format!(
                "attempt {attempt} ran on {}, which no longer has its output",
                names.join(" and ")
            ),
        })
    }

    /// Returns the error for a task that has no row, because it never started or does not exist.
    async fn why_never_started(&self, task: TaskId) -> ApiError {
        let in_memory = self.raft.read(|state| state.jobs.get(&task.job).cloned());
        let job = match in_memory {
            Some(job) => Ok(Some(job)),
            None => self.raft.history().job(task.job).await,
        };
        let job = match job {
            Ok(Some(job)) => job,
            Ok(None) => return Rejection::UnknownJob(task.job).into(),
            Err(error) => return unread(error),
        };
        if !job.spec.indices().contains(task.index) {
            return Rejection::UnknownTask(task.job, task.index).into();
        }
        let over = [&job.completed, &job.failed, &job.cancelled];
        match over.iter().any(|tasks| tasks.contains(task.index)) {
            true => ApiError::new(
                ErrorKind::Conflict,
                format!("task {task} never started, so it has no output"),
            ),
            false => not_yet(task),
        }
    }

    fn name_of(&self, worker: WorkerId) -> WorkerName {
        let name = self.raft.read(|state| state.workers.get(&worker).map(|row| row.name.clone()));
        name.unwrap_or_else(|| WorkerName::new(worker.to_string()))
    }
}

pub(super) fn last_attempt(row: &Task) -> Option<&Attempt> {
    match &row.status {
        TaskStatus::Active(attempt) => Some(attempt),
        TaskStatus::Ended { attempt, .. } => attempt.as_ref(),
        TaskStatus::Queued { .. } => None,
    }
}

fn missing(what: String) -> ApiError {
    ApiError::new(ErrorKind::NotFound, what)
}

fn not_yet(task: TaskId) -> ApiError {
    let message = format!(
        "task {task} has not started yet, so it has no output; `drigs explain {task}` shows why it is waiting"
    );
    ApiError::new(ErrorKind::Conflict, message)
}

fn only(chunk: LogChunk) -> LogStream {
    stream::iter([Ok(chunk)]).boxed()
}

/// Returns `output`, or `None` if it is empty.
async fn if_any(mut output: LogStream) -> Option<LogStream> {
    let first = output.next().await?.ok().filter(|chunk| !chunk.bytes.is_empty())?;
    Some(stream::iter([Ok(first)]).chain(output).boxed())
}

/// Returns the part of the latest attempt that has the requested rank or node.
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
            missing(format!("task {task} has no rank {rank}: its last is {}", world - 1))
        });
    }
    latest.parts.get(request.node as usize).ok_or_else(|| {
        let last = latest.parts.len() - 1;
        missing(format!("task {task} has no node {}: its last is {last}", request.node))
    })
}
