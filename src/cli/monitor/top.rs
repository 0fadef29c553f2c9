//! `drigs top`: a live, full-screen view of the cluster.

mod app;
mod draw;

use std::{io, time::Duration};

use clap::Args;
use crossterm::event::{Event, EventStream};
use futures::{Stream, StreamExt as _, future::LocalBoxFuture};
use ratatui::{Terminal, backend::Backend};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep, timeout_at},
};

use self::app::{Action, App, Details, Snapshot};
use crate::{Failure, Screen, Session, code, job::explain};
use drigs_client::api::{
    Api, ApiError, Consistency, JobAction, JobDetail, JobFilter, LogRequest, TargetRef,
};
use drigs_core::model::{JobId, TaskId, UserName};

#[derive(Args, Clone, Debug)]
pub struct TopArgs {
    /// Refresh interval in seconds
    #[arg(long, visible_alias = "interval", value_name = "SECONDS", default_value = "2", value_parser = clap::value_parser!(u64).range(1..=3600))]
    every: u64,
}

/// Maximum number of jobs listed; the newest are shown.
const MAX_JOBS: u32 = 1000;
const MAX_LINES: u64 = 200;
/// Timeout for fetching a job's log tail from its worker.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(args: TopArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    if session.screen.width.is_none() {
        return Err(Failure::usage(
            "`drigs top` needs a terminal; in scripts, use `drigs status` or `drigs jobs`",
        ));
    }
    let to_failure = |error: io::Error| Failure::failed(format!("terminal error: {error}"));
    let mut sigterm = signal(SignalKind::terminate()).map_err(to_failure)?;
    // `try_init` installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init().map_err(to_failure)?;
    session.screen.document.begin_data();
    let every = Duration::from_secs(args.every);
    let result = tokio::select! {
        result = watch(&mut terminal, EventStream::new(), every, session) => result,
        // In raw mode Ctrl-C is a key press, so these signals come from other processes.
        _ = sigterm.recv() => Err(Failure::quiet(code::INTERRUPTED)),
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::quiet(code::INTERRUPTED)),
    };
    ratatui::restore();
    result
}

/// Runs the event loop until the user quits or the input ends.
pub async fn watch<B: Backend>(
    terminal: &mut Terminal<B>,
    mut keys: impl Stream<Item = io::Result<Event>> + Unpin,
    every: Duration,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let Session { api, screen, user, consistency, .. } = session;
    let (api, consistency) = (*api, *consistency);
    let mut app = App::default();
    let mut refresh = fetch_snapshot(api, consistency, Duration::ZERO);
    let mut pending: Option<LocalBoxFuture<'_, Reply>> = None;
    loop {
        let drawn = terminal.draw(|frame| draw::draw(frame, &mut app, screen));
        drawn.map_err(|error| Failure::failed(format!("cannot draw on the terminal: {error}")))?;
        tokio::select! {
            biased;
            snapshot = &mut refresh => {
                match snapshot {
                    Ok(snapshot) => app.update(snapshot),
                    // The cluster may be electing a leader. Keep showing the last snapshot.
                    Err(error) if app.has_snapshot() || Failure::from(error.clone()).is_unreachable() => {
                        app.error = Some(error.message);
                    }
                    Err(error) => return Err(error.into()),
                }
                if let (Some(job), None) = (app.detail_job(), &pending) {
                    pending = Some(fetch_details(api, screen, consistency, job));
                }
                refresh = fetch_snapshot(api, consistency, every);
            }
            done = async { pending.as_mut().expect("this branch runs only with a pending request").await }, if pending.is_some() => {
                pending = None;
                match done {
                    Reply::Details(details) => app.set_details(details),
                    Reply::Message(text) => {
                        app.message = Some(text);
                        refresh = fetch_snapshot(api, consistency, Duration::ZERO);
                    }
                }
            }
            event = keys.next() => match event {
                Some(Ok(Event::Key(key))) => match app.press(key) {
                    Some(Action::Quit) => return Ok(()),
                    Some(Action::Details(job)) => {
                        pending = Some(fetch_details(api, screen, consistency, job));
                    }
                    Some(Action::Cancel(job)) => pending = Some(cancel(api, job, user.clone())),
                    None => {}
                },
                // Other events, such as a resize, need only the redraw at the top of the loop.
                Some(Ok(_)) => {}
                Some(Err(error)) => {
                    return Err(Failure::failed( format!("cannot read input: {error}")));
                }
                None => return Ok(()),
            },
        }
    }
}

/// The result of a background request that a key press started.
enum Reply {
    Details(Details),
    Message(String),
}

/// Waits for the given delay, then fetches the cluster state for the next screen refresh.
fn fetch_snapshot(
    api: &dyn Api,
    consistency: Consistency,
    after: Duration,
) -> LocalBoxFuture<'_, Result<Snapshot, ApiError>> {
    Box::pin(async move {
        if after > Duration::ZERO {
            sleep(after).await;
        }
        let filter = JobFilter { limit: MAX_JOBS, ..JobFilter::default() };
        let (status, workers, gpus, page) = tokio::try_join!(
            api.status(consistency),
            api.workers(consistency),
            api.gpus(consistency),
            api.jobs(filter, consistency),
        )?;
        Ok(Snapshot { status, workers, gpus, jobs: page.jobs, truncated: page.next.is_some() })
    })
}

fn cancel(api: &dyn Api, job: JobId, user: UserName) -> LocalBoxFuture<'_, Reply> {
    Box::pin(async move {
        match api.act(TargetRef::Job(job), JobAction::Cancel, user).await {
            Ok(_) => Reply::Message(format!("job {job} is being cancelled")),
            Err(error) => Reply::Message(error.message),
        }
    })
}

/// Fetches the contents of a job's details pane: the output of `drigs explain` and the last log lines.
fn fetch_details<'a>(
    api: &'a dyn Api,
    screen: &'a Screen<'_>,
    consistency: Consistency,
    job: JobId,
) -> LocalBoxFuture<'a, Reply> {
    Box::pin(async move {
        let explanation = match api.explain(TargetRef::Job(job), consistency).await {
            Ok(explanation) => explain::text(&explanation, screen),
            Err(error) => error.message,
        };
        let output = match api.job(job, consistency).await {
            Ok(detail) => output(api, &detail).await.unwrap_or_else(|error| error.message),
            Err(error) => error.message,
        };
        Reply::Details(Details { job, explanation, output })
    })
}

async fn output(api: &dyn Api, detail: &JobDetail) -> Result<String, ApiError> {
    let first = detail.task_list.first().map(|task| task.index);
    let index = first.or_else(|| detail.spec.indices().first()).unwrap_or(0);
    let task = TaskId { job: detail.job.job_id, index };
    let request = LogRequest { tail: Some(MAX_LINES), ..LogRequest::new(task) };
    let deadline = Instant::now() + LOG_TIMEOUT;
    let Ok(chunks) = timeout_at(deadline, api.logs(request)).await else {
        return Ok(String::from("(timed out fetching the output from the worker)"));
    };
    let (mut chunks, mut bytes) = (chunks?, Vec::new());
    // Show the output that arrives before the deadline.
    while let Ok(Some(Ok(chunk))) = timeout_at(deadline, chunks.next()).await {
        bytes.extend(chunk.bytes);
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
