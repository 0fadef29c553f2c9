//! `drigs events`: lists or streams cluster events.

use std::time::Duration;

use clap::Args;

use crate::job::lookup::JobArg;
use crate::{Failure, Format, Screen, Session, code};
use drigs_client::api::{EventFilter, EventView, json};
use drigs_core::model::JobId;

#[derive(Args, Clone, Debug)]
pub struct EventsArgs {
    /// Stream new events
    #[arg(short, long)]
    follow: bool,
    /// Show events since a duration ago (1h), a time of day (09:00) or a date (2026-01-31)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Filter by job ID or name
    #[arg(short, long, value_name = "JOB")]
    job: Option<JobArg<JobId>>,
    /// Filter by worker
    #[arg(short, long, value_name = "NAME")]
    worker: Option<String>,
    /// Show only this user's jobs and requests
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Omit job events; show only worker, GPU, controller and policy events
    #[arg(long, conflicts_with = "job")]
    no_jobs: bool,
    /// Maximum number of events; the most recent are shown
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
}

/// Timeout of one long poll for new events.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between polls, so that bursts of events arrive in batches.
const POLL_PAUSE: Duration = Duration::from_millis(100);

pub async fn run(args: EventsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let since = session.screen.past_time("--since", args.since.as_deref())?;
    let filter = EventFilter {
        since,
        job: JobArg::resolve_all(args.job.as_slice(), session).await?.pop(),
        worker: args.worker,
        user: args.user,
        no_jobs: args.no_jobs,
        limit: args.limit,
        ..EventFilter::default()
    };
    let page = session.api.events(filter.clone(), session.consistency).await?;
    if !args.follow {
        session.screen.show(&page.events, |screen| lines(&page.events, screen))?;
        let below_limit = page.events.len() < filter.limit as usize;
        if (since.is_some() || below_limit) && since.unwrap_or_default() < page.known_since_at {
            let since = session.screen.time(page.known_since_at);
            session.screen.note(format!("(events before {since} may no longer be available)"));
        }
        return Ok(());
    }
    session.screen.document.begin_stream();
    let following = async {
        let mut page = page;
        let mut filter = EventFilter { patience: POLL_TIMEOUT, ..filter };
        loop {
            print_batch(&page.events, &mut session.screen)?;
            // Print the header only once.
            session.screen.header = false;
            filter.after = Some(page.next);
            tokio::time::sleep(POLL_PAUSE).await;
            page = loop {
                match session.api.events(filter.clone(), session.consistency).await {
                    Ok(page) => break page,
                    // Keep following while the cluster has no leader.
                    Err(error) => match Failure::from(error) {
                        failure if failure.is_unreachable() => session.screen.note(failure.message),
                        failure => return Err(failure),
                    },
                }
            };
        }
    };
    tokio::select! {
        ended = following => ended,
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::quiet(code::INTERRUPTED)),
    }
}

/// Prints a batch of streamed events. JSON output has one object per line instead of an array, so that a script can parse each
/// event as it arrives.
fn print_batch(events: &[EventView], screen: &mut Screen<'_>) -> Result<(), Failure> {
    if events.is_empty() {
        return Ok(());
    }
    match screen.format {
        Format::Json => {
            let lines = events.iter().map(|event| json::to_value(event).to_string() + "\n");
            screen.print(&lines.collect::<String>())
        }
        _ => screen.show(&events, |screen| lines(events, screen)),
    }
}

/// Formats events with fixed column widths, so that later batches line up.
fn lines(events: &[EventView], screen: &Screen<'_>) -> String {
    // Only a timestamp from another year widens the TIME column, and that occurs only in the first batch.
    let width =
        events.iter().map(|event| screen.time(event.happened_at).len()).fold(12, usize::max);
    let line = |time: &str, event: &str, message: &str| {
        format!("{time:<width$}  {event:<16}  {message}\n")
    };
    let mut text = if screen.header { line("TIME", "EVENT", "WHAT") } else { String::new() };
    for event in events {
        let message = event.text.lines().next().unwrap_or_default();
        text += &line(&screen.time(event.happened_at), &event.event, message);
    }
    text
}
