//! Connects the standard streams of `drigs run` to a task's attempts, one after another.

use std::{cell::RefCell, time::Duration};

use super::connection::{Connection, task_view};
use super::{input::Input, stdout::Stdout};
use crate::job::logs::{self, attempts};
use crate::{Failure, Session};
use drigs_client::api::{Api, ErrorKind};
use drigs_core::model::{AttemptId, JobSpec, TaskId};

const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_millis(500);

/// Shows the task's output, and gives it `input`. Returns why a redirected stdout is not exactly the command's, if it is not.
///
/// # Errors
/// Without a [kind](Failure::kind), the job must be cancelled.
pub async fn follow(
    task: TaskId,
    spec: &JobSpec,
    input: Option<&RefCell<Input>>,
    session: &mut Session<'_>,
) -> Result<Option<String>, Failure> {
    if spec.relays("stdout") {
        return relay_all(task, spec, input, session).await;
    }
    let api = session.api;
    let feeding = async {
        match input {
            Some(input) => feed(api, task, input).await,
            None => Ok(()),
        }
    };
    let showing = async { Ok(show_log(task, session).await) };
    tokio::try_join!(feeding, showing)?.1.map(|()| None)
}

async fn relay_all(
    task: TaskId,
    spec: &JobSpec,
    input: Option<&RefCell<Input>>,
    session: &mut Session<'_>,
) -> Result<Option<String>, Failure> {
    let (api, mut stdout, mut shown) = (session.api, Stdout::new(spec)?, 0);
    let (mut is_mixed, mut lost) = (false, None);
    loop {
        let next = attempts::next(task, shown, session).await?;
        let is_single = spec.layout == drigs_core::model::Layout::Single;
        let view = if next.is_some() && is_single { None } else { task_view(api, task).await? };
        let latest = next.or(view.as_ref().map(|it| it.attempt)).unwrap_or(0);
        if latest <= shown {
            break;
        }
        let nodes = view.map_or(0, |it| it.worker_names.len() as u32).max(spec.nodes());
        for number in shown + 1..=latest {
            input.map_or(Ok(()), |it| check_unread(task, it))?;
            is_mixed |= !stdout.restart();
            let sinks = RefCell::new((&mut stdout, &mut session.screen));
            let print = |is_stderr: bool, data: bytes::Bytes| {
                let (stdout, screen) = &mut *sinks.borrow_mut();
                if is_stderr {
                    let _ = screen.err.write_all(&data);
                    return Ok(());
                }
                stdout.write(&data, screen)
            };
            let attempt = AttemptId { task, number };
            let connect = |node| {
                Connection { api, attempt, node, input: input.filter(|_| node == 0), print: &print }
                    .run()
            };
            lost = futures::future::try_join_all((0..nodes).map(connect))
                .await?
                .into_iter()
                .find_map(Result::err);
            if let Some(error) = lost.take_if(|it| it.kind == ErrorKind::Invalid && input.is_none())
            {
                session.screen.warn([format!(
                    "stdout includes stderr, because the cluster cannot separate them ({})",
                    error.message
                )]);
                return show_log(task, session).await.map(|()| None);
            }
        }
        shown = latest;
    }
    stdout.finish(&mut session.screen)?;
    Ok(match lost {
        Some(error) => Some(format!("the output of {task} is incomplete: {}; see `drigs logs {task}`", error.message)),
        None => is_mixed.then(|| format!("{task} restarted, so stdout also has the output of an earlier attempt; redirect it to a file, or add --retry")),
    })
}

/// A log that cannot be shown is no reason to cancel the job.
async fn show_log(task: TaskId, session: &mut Session<'_>) -> Result<(), Failure> {
    match logs::follow(task, session).await {
        Err(failure) if failure.kind.is_none() && failure.code != 0 => {
            session.screen.note(format!("({}; waiting for job {})", failure.message, task.job));
            Ok(())
        }
        result => result,
    }
}

/// Gives `input` to a task whose output is read from its log.
async fn feed(api: &dyn Api, task: TaskId, input: &RefCell<Input>) -> Result<(), Failure> {
    let (mut fed, mut interval) = (0, MIN_INTERVAL);
    loop {
        // The caller reports a cluster that does not answer.
        let Ok(Some(view)) = task_view(api, task).await else { return Ok(()) };
        if view.attempt > fed && view.started_at.is_some() {
            check_unread(task, input)?;
            fed = view.attempt;
            let attempt = AttemptId { task, number: fed };
            let relayed =
                Connection { api, attempt, node: 0, input: Some(input), print: &|_, _| Ok(()) }
                    .run()
                    .await?;
            if let Some(error) = relayed.err().filter(|it| it.kind == ErrorKind::Invalid) {
                return Err(Failure::failed(format!(
                    "the cluster cannot pass input to a job: {}",
                    error.message
                )));
            }
        } else if view.status.is_final() {
            return Ok(());
        } else {
            tokio::time::sleep(interval).await;
            interval = MAX_INTERVAL.min(interval * 2);
        }
    }
}

fn check_unread(task: TaskId, input: &RefCell<Input>) -> Result<(), Failure> {
    match input.borrow().consumed {
        0 => Ok(()),
        _ => Err(Failure::failed(format!(
            "{task} cannot restart, because it has consumed its input; run the command again"
        ))),
    }
}
