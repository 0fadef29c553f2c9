//! Shows the resource usage of jobs and their attempts, for `drigs inspect` and `drigs usage --by job`.

use serde::Serialize;

use crate::{Cell, Failure, Format, Screen, Session, Table, screen::hours};
use drigs_client::api::{
    TargetRef,
    metrics::{JobUsageFilter, JobUsageReport, MAX_ATTEMPTS, MetricsFilter, MetricsReport},
};
use drigs_core::model::{AttemptUsage, JobUsage, MetricsSummary, PhaseTimes, UsageTotal};

/// A job or task with the usage of its attempts, as `drigs inspect` prints it in JSON and YAML.
#[derive(Serialize)]
struct WithMetrics<'a, T> {
    #[serde(flatten)]
    view: &'a T,
    metrics: &'a MetricsReport,
}

/// Maximum number of rows in the table of a job's attempts.
const ATTEMPTS_OF_JOB: u32 = 20;

/// Prints the details of a job or task, followed by the resource usage of each of its runs. The `table` callback renders the
/// details when the output format is a table.
pub async fn show_with_details(
    target: TargetRef,
    view: &impl Serialize,
    table: impl FnOnce(&Screen<'_>) -> String,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let Some(metrics) = &fetch(target, session).await? else {
        return session.screen.show(view, table);
    };
    let with_attempts = |screen: &Screen<'_>| table(screen) + &attempts_table(metrics, screen);
    session.screen.show(&WithMetrics { view, metrics }, with_attempts)
}

/// Runs `drigs usage --by job`.
pub async fn usage_by_job(
    filter: JobUsageFilter,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let mut report = session.api.job_usage(filter, session.consistency).await?;
    let screen = &mut session.screen;
    if screen.format == Format::Csv {
        // Scripts read CSV by column.
        report.rows.iter_mut().for_each(|row| row.total.phases = PhaseTimes::default());
        return screen.show(&report.rows, |_| String::new());
    }
    screen.show(&report, |screen| jobs_table(&report, screen))?;
    if screen.is_table() {
        let (since, until) = (screen.time(report.since_at), screen.time(report.until_at));
        screen.note(format!("(attempts that ran between {since} and {until}; usage covers each attempt's entire run)"));
        describe_phases(report.total.phases).into_iter().for_each(|it| screen.note(it));
        if report.more > 0 {
            screen
                .note(format!("(number of rows not shown: {}; use -n to show more)", report.more));
        }
    }
    Ok(())
}

/// Returns a line about the phases, if any are known.
pub fn describe_phases(times: PhaseTimes) -> Option<String> {
    (times != PhaseTimes::default()).then(|| format!("GPU time of finished attempts: {times}"))
}

/// Fetches the resource usage of each run of a job or task. Returns `None` if the
/// output is CSV or a table without headers, which scripts read by column.
async fn fetch(target: TargetRef, session: &Session<'_>) -> Result<Option<MetricsReport>, Failure> {
    let screen = &session.screen;
    if screen.format == Format::Csv || screen.is_table() && !screen.header {
        return Ok(None);
    }
    let (job, index) = (target.job(), target.index());
    let limit = if index.is_none() && screen.is_table() { ATTEMPTS_OF_JOB } else { MAX_ATTEMPTS };
    let filter = MetricsFilter { job, index, attempt: None, series: false, limit };
    Ok(Some(session.api.metrics(filter, session.consistency).await?))
}

fn attempts_table(report: &MetricsReport, screen: &Screen<'_>) -> String {
    if report.attempts.is_empty() {
        return String::new();
    }
    let mut rows: Vec<(Option<&AttemptUsage>, MetricsSummary)> =
        report.attempts.iter().map(|part| (Some(part), part.summary)).collect();
    rows.extend((rows.len() > 1).then_some((None, report.total.summary)));
    let table = Table::new(&rows)
        .column(">ATTEMPT", |(part, _)| {
            part.map_or(String::from("(all)"), |it| it.attempt.to_string())
        })
        .column("~WORKER", |(part, _)| Cell::optional(part.map(|it| &it.worker)))
        .column(">TIME", |(part, _)| {
            Cell::optional(part.map(|it| screen.elapsed(it.started_at, it.ended_at)))
        });
    let more = match report.more {
        0 => String::new(),
        more => format!("number of rows not shown: {more}; the (all) row includes them\n"),
    };
    let phases = describe_phases(report.total.phases).map(|it| it + "\n").unwrap_or_default();
    format!("\n{phases}{}{more}", summary_columns(table, |row| row.1).draw(screen))
}

fn jobs_table(report: &JobUsageReport, screen: &Screen<'_>) -> String {
    let mut rows: Vec<(Option<&JobUsage>, UsageTotal)> =
        report.rows.iter().map(|job| (Some(job), job.total)).collect();
    if screen.header && rows.len() as u64 + report.more > 1 {
        rows.push((None, report.total));
    }
    let table = Table::new(&rows)
        .column(">JOB", |(job, _)| job.map_or(String::from("(all)"), |it| it.job_id.to_string()))
        .column("~NAME", |(job, _)| Cell::optional(job.map(|it| &it.name)))
        .column("~USER", |(job, _)| Cell::optional(job.map(|it| &it.user)))
        .column(">GPU HOURS", |(_, total)| hours(total.gpu_hours_asked));
    summary_columns(table, |row| row.1.summary)
        .when(screen.is_wide())
        .column(">CPU HOURS", |(_, total)| hours(total.cpu_hours))
        .column(">ATTEMPTS", |(_, total)| total.attempts)
        .column("QUEUE", |(job, _)| Cell::optional(job.map(|it| &it.queue)))
        .draw(screen)
}

fn summary_columns<T>(table: Table<'_, T>, summary: fn(&T) -> MetricsSummary) -> Table<'_, T> {
    let percent = |row: &T| summary(row).gpu_utilization.map(|percent| format!("{percent}%"));
    table
        .column(">CPU TIME", |row| Cell::optional(summary(row).cpu_time))
        .column(">PEAK MEMORY", |row| Cell::optional(summary(row).peak_memory))
        .column(">PEAK VRAM", |row| Cell::optional(summary(row).peak_vram))
        .column(">GPU UTIL", |row| Cell::optional(percent(row)))
}
