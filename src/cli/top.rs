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

use self::app::{App, Closer, Seen, Wish};
use crate::cli::{
    Session, explain,
    failure::{Failure, code},
    screen::Screen,
};
use crate::model::{JobId, TaskId, UserName};
use crate::rpc::api::{
    Api, ApiError, Consistency, JobAction, JobDetail, JobFilter, LogRequest, TargetRef,
};

#[derive(Args, Clone, Debug)]
pub struct TopArgs {
    /// Refresh interval in seconds
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = clap::value_parser!(u64).range(1..=3600))]
    every: u64,
}

/// Maximum number of jobs listed; the newest are shown.
const MOST_JOBS: u32 = 1000;
const MOST_LINES: u64 = 200;
/// Timeout for fetching a job's log tail from its worker.
const OUTPUT_WITHIN: Duration = Duration::from_secs(2);

pub async fn run(args: TopArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    if session.screen.width.is_none() {
        return Err(Failure::usage(
            "top needs a terminal; in scripts, use `drigs status` or `drigs jobs`",
        ));
    }
    let cannot = |error: io::Error| Failure::new(code::FAILED, format!("terminal error: {error}"));
    let mut ended = signal(SignalKind::terminate()).map_err(cannot)?;
    // `try_init` installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init().map_err(cannot)?;
    let every = Duration::from_secs(args.every);
    let shown = tokio::select! {
        shown = watch(&mut terminal, EventStream::new(), every, session) => shown,
        // In raw mode Ctrl-C is a key press, so these signals come from other processes.
        _ = ended.recv() => Err(Failure::quiet(code::INTERRUPTED)),
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::quiet(code::INTERRUPTED)),
    };
    ratatui::restore();
    shown
}

/// Runs the event loop until the user quits or the input ends.
pub async fn watch<B: Backend>(
    terminal: &mut Terminal<B>,
    mut keys: impl Stream<Item = io::Result<Event>> + Unpin,
    every: Duration,
    session: &Session<'_, impl Api>,
) -> Result<(), Failure> {
    let Session { api, screen, user, consistency, .. } = session;
    let consistency = *consistency;
    let mut app = App::default();
    let mut looking = look(api, consistency, Duration::ZERO);
    let mut doing: Option<LocalBoxFuture<'_, Done>> = None;
    loop {
        let drawn = terminal.draw(|frame| draw::draw(frame, &mut app, screen));
        drawn.map_err(|error| Failure::new(code::FAILED, format!("cannot draw: {error}")))?;
        tokio::select! {
            biased;
            seen = &mut looking => {
                match seen {
                    Ok(seen) => app.see(seen),
                    // The cluster may be electing a leader. Keep showing the last snapshot.
                    Err(error) if app.has_seen() || Failure::from(error.clone()).is_unreachable() => {
                        app.trouble = Some(error.message);
                    }
                    Err(error) => return Err(error.into()),
                }
                if let (Some(job), None) = (app.closer_at(), &doing) {
                    doing = Some(look_closer(api, screen, consistency, job));
                }
                looking = look(api, consistency, every);
            }
            done = async { doing.as_mut().expect("guarded below").await }, if doing.is_some() => {
                doing = None;
                match done {
                    Done::Closer(closer) => app.look_closer(closer),
                    Done::Said(text) => {
                        app.said = Some(text);
                        looking = look(api, consistency, Duration::ZERO);
                    }
                }
            }
            event = keys.next() => match event {
                Some(Ok(Event::Key(key))) => match app.press(key) {
                    Some(Wish::Quit) => return Ok(()),
                    Some(Wish::Closer(job)) => {
                        doing = Some(look_closer(api, screen, consistency, job));
                    }
                    Some(Wish::Cancel(job)) => doing = Some(cancel(api, job, user.clone())),
                    None => {}
                },
                // Other events, such as a resize, need only the redraw at the top of the loop.
                Some(Ok(_)) => {}
                Some(Err(error)) => {
                    return Err(Failure::new(code::FAILED, format!("cannot read input: {error}")));
                }
                None => return Ok(()),
            },
        }
    }
}

/// The result of a background request that a key press started.
enum Done {
    Closer(Closer),
    Said(String),
}

/// Fetches a cluster snapshot after the delay `after`.
fn look(
    api: &impl Api,
    consistency: Consistency,
    after: Duration,
) -> LocalBoxFuture<'_, Result<Seen, ApiError>> {
    Box::pin(async move {
        if after > Duration::ZERO {
            sleep(after).await;
        }
        let filter = JobFilter { limit: MOST_JOBS, ..JobFilter::default() };
        let (status, workers, gpus, page) = tokio::try_join!(
            api.status(consistency),
            api.workers(consistency),
            api.gpus(consistency),
            api.jobs(filter, consistency),
        )?;
        Ok(Seen { status, workers, gpus, jobs: page.jobs, more: page.next.is_some() })
    })
}

fn cancel(api: &impl Api, job: JobId, user: UserName) -> LocalBoxFuture<'_, Done> {
    Box::pin(async move {
        match api.act(TargetRef::Job(job), JobAction::Cancel, user).await {
            Ok(_) => Done::Said(format!("job {job} is being cancelled")),
            Err(error) => Done::Said(error.message),
        }
    })
}

/// Fetches a job's explanation and log tail.
fn look_closer<'a>(
    api: &'a impl Api,
    screen: &'a Screen<'_>,
    consistency: Consistency,
    job: JobId,
) -> LocalBoxFuture<'a, Done> {
    Box::pin(async move {
        let explanation = match api.explain(TargetRef::Job(job), consistency).await {
            Ok(explanation) => explain::text(&explanation, screen),
            Err(error) => error.message,
        };
        let output = match api.job(job, consistency).await {
            Ok(detail) => output(api, &detail).await.unwrap_or_else(|error| error.message),
            Err(error) => error.message,
        };
        Done::Closer(Closer { job, explanation, output })
    })
}

async fn output(api: &impl Api, detail: &JobDetail) -> Result<String, ApiError> {
    let first = detail.task_list.first().map(|task| task.index);
    let index = first.or_else(|| detail.spec.indices().first()).unwrap_or(0);
    let request = LogRequest {
        task: TaskId { job: detail.job.job_id, index },
        attempt: None,
        node: 0,
        rank: None,
        follow: false,
        tail: Some(MOST_LINES),
        from: 0,
        times: false,
    };
    let deadline = Instant::now() + OUTPUT_WITHIN;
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
