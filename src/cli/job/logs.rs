//! `drigs logs ID`: prints or follows a job's output.

mod all;
pub(super) mod attempts;
mod prefixed;
mod ranks;

use std::time::Duration;

use clap::Args;
use futures::StreamExt as _;

use crate::job::lookup::JobArg;
use crate::{Failure, Session, code};
use drigs_client::api::{
    ErrorKind, LogRequest, TargetRef,
    output::{Part, parts},
    stamps::Stamps,
};
use drigs_core::model::{Bytes, JobSpec, TaskId};

#[derive(Args, Clone, Debug)]
pub struct LogsArgs {
    /// Job ID, task ID or name, such as 12, 12.3 or train; a job selects its first task [default: your last job]
    #[arg(value_name = "JOB")]
    target: Option<JobArg>,
    /// Show all tasks of an array in order, prefixing each line with the task index
    #[arg(short, long, conflicts_with_all = ["follow", "attempt", "node", "rank"])]
    all: bool,
    /// Stream the output until the task finishes
    #[arg(short, long)]
    follow: bool,
    /// Attempt number [default: the latest; --follow continues with later attempts]
    #[arg(long, value_name = "N")]
    attempt: Option<u32>,
    /// Node of a multi-node job [default: all, prefixing each line with the node]
    #[arg(long, value_name = "N")]
    node: Option<u32>,
    /// Rank of a distributed job [default: all, prefixing each line with the rank]
    #[arg(long, value_name = "N", conflicts_with = "node")]
    rank: Option<u32>,
    /// Show only the last LINES lines
    #[arg(short = 'n', long, alias = "lines", value_name = "LINES")]
    tail: Option<u64>,
    /// Prefix each line with a timestamp (one-second resolution)
    #[arg(short, long)]
    timestamps: bool,
}

/// Maximum number of times that an interrupted log stream is resumed.
const MAX_RESUMPTIONS: u32 = 20;
const RESUME_AFTER: Duration = Duration::from_millis(500);

pub async fn run(args: LogsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let (follow, document) = (args.follow, session.screen.document.clone());
    let target = args.target.clone().unwrap_or_default().resolve(session).await?;
    tokio::select! {
        // Empty output is data too.
        ended = show(target, args, session) => return ended.map(|()| document.begin_data()),
        Ok(()) = tokio::signal::ctrl_c(), if follow => {}
    }
    session
        .screen
        .note(format!("\n{target} was not cancelled; resume with `drigs logs -f {target}`"));
    Err(Failure::quiet(code::INTERRUPTED))
}

/// Prints the output of all of a task's attempts, from the first, until the task finishes.
pub async fn follow(task: TaskId, session: &mut Session<'_>) -> Result<(), Failure> {
    let spec = session.api.job(task.job, session.consistency).await?.spec;
    let parts = Some(parts(&spec)).filter(|(_, count)| *count > 1);
    let mut shown = 0;
    loop {
        let latest = match attempts::next(task, shown, session).await? {
            Some(number) => number,
            None => session.task(task).await?.map_or(0, |view| view.attempt),
        };
        if latest <= shown {
            return Ok(());
        }
        for number in shown + 1..=latest {
            let request =
                LogRequest { attempt: Some(number), follow: true, ..LogRequest::new(task) };
            match read(request, parts, session).await {
                // An attempt that never started has no output.
                Ok(_) | Err(Failure { kind: Some(ErrorKind::Conflict), .. }) => {}
                Err(failure @ Failure { kind: Some(_), .. })
                    if number < latest
                        || attempts::is_superseded(task, Some(number), session).await =>
                {
                    session.screen.note(format!("({})", failure.message));
                }
                Err(failure) => return Err(failure),
            }
        }
        shown = latest;
    }
}

async fn show(target: TargetRef, args: LogsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let (task, spec) = task(target, &args, session).await?;
    let all = spec.as_ref().filter(|_| args.all && matches!(target, TargetRef::Job(_)));
    let parts = spec.as_ref().map(parts).filter(|(_, count)| *count > 1);
    let request = LogRequest {
        task,
        attempt: args.attempt,
        node: args.node.unwrap_or(0),
        rank: args.rank,
        follow: args.follow,
        tail: args.tail,
        from: 0,
        times: args.timestamps,
    };
    if let Some(spec) = all {
        return all::show(request, spec, session).await;
    }
    let mut shown = 0;
    while args.follow
        && args.attempt.is_none()
        && let Some(number) = attempts::next(task, shown, session).await?
    {
        let next = match shown {
            0 => request.clone(),
            _ => LogRequest { attempt: Some(number), tail: None, ..request.clone() },
        };
        match read(next, parts, session).await {
            Ok(seen) => shown = number.max(seen),
            Err(failure @ Failure { kind: Some(_), .. })
                if attempts::is_superseded(task, Some(number), session).await =>
            {
                session.screen.note(format!("({})", failure.message));
                shown = number;
            }
            Err(error) => return Err(error),
        }
    }
    if shown == 0 {
        read(request, parts, session).await?;
    }
    Ok(())
}

/// Prints the output of one attempt (run) of a task. Returns the attempt's number, or 0 if it is unknown.
async fn read(
    mut request: LogRequest,
    parts: Option<(Part, u32)>,
    session: &mut Session<'_>,
) -> Result<u32, Failure> {
    if let Some((part, count)) = parts {
        return ranks::show(request, part, count, session).await;
    }
    let mut stamps = Stamps::new(&session.screen.time_zone, request.times);
    let mut resumptions = 0;
    loop {
        let Err(error) = stream(&mut request, &mut stamps, session).await else {
            return Ok(request.attempt.unwrap_or(0));
        };
        let transient = matches!(error.kind, Some(ErrorKind::Unavailable | ErrorKind::Overloaded));
        // If no output has arrived, the client has already retried until the request timeout.
        let already_retried = !request.follow && request.from == 0;
        if !transient
            || already_retried
            || resumptions == MAX_RESUMPTIONS
            || attempts::is_superseded(request.task, request.attempt, session).await
        {
            return Err(error);
        }
        if resumptions == 0 && request.follow {
            let reason = &error.message;
            session.screen.note(format!("({reason}; reconnecting)"));
        }
        resumptions += 1;
        tokio::time::sleep(RESUME_AFTER).await;
    }
}

/// Returns the task whose output `drigs logs` should print. If the user gave a job ID, that is the job's first task.
///
/// Also returns the job spec, from which the caller learns how many tasks, nodes and ranks there are. The spec may be `None` if the
/// user asked for a single rank or node.
async fn task(
    target: TargetRef,
    args: &LogsArgs,
    session: &mut Session<'_>,
) -> Result<(TaskId, Option<JobSpec>), Failure> {
    match target {
        TargetRef::Task(task) if args.rank.or(args.node).is_some() => Ok((task, None)),
        TargetRef::Task(task) => {
            let detail = session.api.job(task.job, session.consistency).await?;
            Ok((task, Some(detail.spec)))
        }
        TargetRef::Job(job) => {
            let detail = session.api.job(job, session.consistency).await?;
            let indices = detail.spec.indices();
            let task = TaskId { job, index: indices.first().unwrap_or(0) };
            if indices.len() > 1 && !args.all {
                session.screen.note(format!(
                    "({task} is the first of {} tasks; `drigs logs {job}.N` shows task N, `drigs logs --all {job}` all of them)",
                    indices.len()
                ));
            }
            let is_whole = args.rank.or(args.node).is_none();
            Ok((task, is_whole.then_some(detail.spec)))
        }
    }
}

/// Copies a log stream to stdout. Records its progress in the request, so that an interrupted stream can be resumed.
async fn stream(
    request: &mut LogRequest,
    stamps: &mut Stamps,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let mut chunks = session.api.logs(request.clone()).await?;
    while let Some(chunk) = chunks.next().await.transpose()? {
        if chunk.dropped > 0 && request.from == 0 && request.tail.is_none() {
            let dropped = Bytes(chunk.dropped);
            session
                .screen
                .note(format!("(log size limit: {dropped} of earlier output was dropped)"));
        }
        request.from = chunk.offset + chunk.bytes.len() as u64;
        request.attempt = Some(chunk.attempt.number);
        request.tail = None;
        session.screen.write(&stamps.put(chunk))?;
    }
    Ok(())
}
