//! `drigs events`.

use std::time::Duration;

use clap::Args;

use crate::cli::{
    Session,
    failure::{Failure, code},
    screen::{Format, Screen},
};
use crate::model::JobId;
use crate::rpc::{
    api::{Api, EventFilter, EventView},
    json,
};
use crate::spec;

#[derive(Args, Clone, Debug)]
pub struct EventsArgs {
    /// Go on as things happen
    #[arg(short, long)]
    follow: bool,
    /// Only since: so long ago (1h), a time of day (09:00), or a day (2026-01-31)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only about this job
    #[arg(short, long, value_name = "ID")]
    job: Option<JobId>,
    /// Only about this worker
    #[arg(short, long, value_name = "NAME")]
    worker: Option<String>,
    /// Only about this user's jobs, or what this user asked for
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Leave out what became of jobs: only workers, GPUs, controllers, rules
    #[arg(long, conflicts_with = "job")]
    no_jobs: bool,
    /// At most so many, the latest
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
}

/// How long one question waits for news.
const PATIENCE: Duration = Duration::from_secs(2);
/// Where much happens, it is shown together.
const PACE: Duration = Duration::from_millis(100);

pub async fn run(args: EventsArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    let screen = &session.screen;
    let since = args.since.as_deref().map(|it| spec::moment(it, screen.now(), &screen.time_zone));
    let since = since.transpose().map_err(|fault| Failure::usage(format!("--since: {fault}")))?;
    let filter = EventFilter {
        since,
        job: args.job,
        worker: args.worker,
        user: args.user,
        no_jobs: args.no_jobs,
        limit: args.limit,
        ..EventFilter::default()
    };
    let page = session.api.events(filter.clone(), session.consistency).await?;
    if !args.follow {
        session.screen.show(&page.events, |screen| lines(&page.events, screen))?;
        let has_room = page.events.len() < filter.limit as usize;
        if (since.is_some() || has_room) && since.unwrap_or_default() < page.known_since_at {
            let since = session.screen.moment(page.known_since_at);
            session.screen.note(format!("(of what was before {since}, some may be forgotten)"));
        }
        return Ok(());
    }
    let following = async {
        let mut page = page;
        let mut filter = EventFilter { patience: PATIENCE, ..filter };
        loop {
            show_more(&page.events, &mut session.screen)?;
            // The names of columns are said once.
            session.screen.header = false;
            filter.after = Some(page.next);
            tokio::time::sleep(PACE).await;
            page = loop {
                match session.api.events(filter.clone(), session.consistency).await {
                    Ok(page) => break page,
                    // Also while nobody leads it goes on, once somebody answers.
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

/// Each as a line of its own, also as JSON: whoever reads a list would wait for its end.
fn show_more(events: &[EventView], screen: &mut Screen<'_>) -> Result<(), Failure> {
    if events.is_empty() {
        return Ok(());
    }
    match screen.format {
        Format::Json => {
            let lines = events.iter().map(|event| json::shown(event).to_string() + "\n");
            screen.print(&lines.collect::<String>())
        }
        _ => screen.show(&events, |screen| lines(events, screen)),
    }
}

/// What comes later is written below it, so the columns do not depend on what is in them.
fn lines(events: &[EventView], screen: &Screen<'_>) -> String {
    // Only dates of another year are wider, and later events are never older.
    let width =
        events.iter().map(|event| screen.moment(event.happened_at).len()).fold(12, usize::max);
    let line =
        |time: &str, event: &str, what: &str| format!("{time:<width$}  {event:<16}  {what}\n");
    let mut text = if screen.header { line("TIME", "EVENT", "WHAT") } else { String::new() };
    for event in events {
        let what = event.text.lines().next().unwrap_or_default();
        text += &line(&screen.moment(event.happened_at), &event.event, what);
    }
    text
}
