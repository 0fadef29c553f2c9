//! `drigs usage`: GPU and CPU accounting.

mod export;

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::{Cell, Failure, Format, Screen, Session, Table, job::metrics, screen::hours};
use drigs_client::api::{UsageFilter, UsageReport, metrics::JobUsageFilter};
use drigs_core::model::{Millis, PhaseTimes, Timestamp, UsageBy};

#[derive(Args, Clone, Debug)]
pub struct UsageArgs {
    /// Group by user, queue, job name or job; a job also shows its CPU time, peak memory, peak VRAM and GPU utilization
    #[arg(long, value_enum, default_value_t = GroupBy::User)]
    by: GroupBy,
    /// Start of the period: a duration ago (7d) or a date (2026-01-31) [default: 30d; all history with --export]
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// End of the period [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Filter by user
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Maximum number of rows, highest usage first
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Instead of a report, write a JSON Lines trace for `drigs simulate`; - for stdout
    #[arg(long, value_name = "FILE", conflicts_with_all = ["by", "until", "user", "limit"])]
    export: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum GroupBy {
    User,
    Queue,
    Name,
    Job,
}

const DEFAULT_PERIOD: Millis = Millis::from_hours(30 * 24);

pub async fn run(args: UsageArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let now = session.screen.now();
    let since = session.screen.past_time("--since", args.since.as_deref())?;
    if let Some(target) = &args.export {
        return export::run(target, since.unwrap_or_default(), session).await;
    }
    let since = since.unwrap_or(Timestamp(now.0.saturating_sub(DEFAULT_PERIOD.0)));
    let until = session.screen.past_time("--until", args.until.as_deref())?;
    let (user, limit) = (args.user, args.limit);
    if until.unwrap_or(now) <= since {
        return Err(Failure::usage("--until must be later than --since"));
    }
    let by = match args.by {
        GroupBy::User => UsageBy::User,
        GroupBy::Queue => UsageBy::Queue,
        GroupBy::Name => UsageBy::Name,
        GroupBy::Job => {
            return metrics::usage_by_job(JobUsageFilter { since, until, user, limit }, session)
                .await;
        }
    };
    let filter = UsageFilter { since, until, by, user, limit };
    let mut report = session.api.usage(filter, session.consistency).await?;
    match session.screen.format {
        // CSV omits the total, which would look like an ordinary row, and the phases, because scripts read it by column.
        Format::Csv => {
            report.rows.iter_mut().for_each(|row| row.usage.phases = PhaseTimes::default());
            session.screen.show(&report.rows, |_| String::new())?
        }
        _ => session.screen.show(&report, |screen| table(&report, screen))?,
    }
    notes(&report, session);
    Ok(())
}

fn table(report: &UsageReport, screen: &Screen<'_>) -> String {
    let by = match report.by {
        UsageBy::User => "~USER",
        UsageBy::Queue => "~QUEUE",
        UsageBy::Name => "~NAME",
    };
    let mut rows: Vec<_> = report.rows.iter().map(|row| (row.name.as_str(), &row.usage)).collect();
    if screen.header && rows.len() as u64 + report.more > 1 {
        rows.push(("(all)", &report.total));
    }
    Table::new(&rows)
        .column(by, |(name, _)| name)
        .column(">GPU HOURS", |(_, it)| hours(it.gpu_hours_asked))
        .column(">USED", |(_, it)| {
            Cell::optional((it.gpu_hours_measured.0 > 0).then(|| hours(it.gpu_hours_used)))
        })
        .column(">MEASURED", |(_, it)| percent(it.gpu_hours_measured, it.gpu_hours_asked))
        .column(">WASTED", |(_, it)| hours(it.gpu_hours_wasted))
        .column(">WAITED", |(_, it)| hours(it.gpu_hours_waited))
        .column(">CPU HOURS", |(_, it)| hours(it.cpu_hours))
        .column(">ATTEMPTS", |(_, it)| it.attempts)
        .draw(screen)
}

/// Prints the report's period and any gaps in its data to stderr.
fn notes(report: &UsageReport, session: &mut Session<'_>) {
    let screen = &mut session.screen;
    if matches!(screen.format, Format::Json | Format::Yaml) {
        return;
    }
    let known = report.known_since_at.filter(|known| *known > report.since_at);
    if let Some(known) = known.filter(|known| *known >= report.until_at) {
        let start = screen.time(known);
        return screen.note(format!("(no data for this period: accounting began {start})"));
    }
    let since = screen.time(known.unwrap_or(report.since_at));
    let start_note = if known.is_some() { ", when accounting began" } else { "" };
    screen.note(format!("(since {since}{start_note}, until {})", screen.time(report.until_at)));
    metrics::describe_phases(report.total.phases).into_iter().for_each(|it| screen.note(it));
    if report.more > 0 {
        screen.note(format!("(number of rows not shown: {}; use -n to show more)", report.more));
    }
    if !report.unheard.is_empty() {
        let ids: Vec<String> = report.unheard.iter().map(u64::to_string).collect();
        let ids = ids.join(", ");
        screen.note(format!(
            "(the USED column has no measurements from unreachable controller {ids}, so it may be too low)"
        ));
    }
}

fn percent(part: Millis, whole: Millis) -> String {
    match whole.0 {
        0 => String::new(),
        whole => format!("{:.0}%", (part.0 as f64 / whole as f64 * 100.0).min(100.0)),
    }
}
