//! `drigs utilization`: shows the cluster's load over time.

use clap::Args;

use crate::{Cell, Failure, Format, Screen, Session, Table};
use drigs_client::api::{UtilizationFilter, UtilizationReport};
use drigs_core::model::Millis;

#[derive(Args, Clone, Debug)]
pub struct UtilizationArgs {
    /// Start of the period: a duration ago (7d) or a date (2026-01-31); controllers keep 30 days
    #[arg(long, value_name = "TIME", default_value = "24h")]
    since: String,
    /// End of the period [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Interval that each row averages, in whole minutes, such as 15m [default: chosen for about 30 rows]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Millis::parse(text, Millis::from_secs(60)))]
    step: Option<Millis>,
}

const DEFAULT_ROWS: u64 = 30;

pub async fn run(args: UtilizationArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let now = session.screen.now();
    let since = session.screen.past_time("--since", Some(&args.since))?.unwrap_or(now);
    let until = session.screen.past_time("--until", args.until.as_deref())?;
    let period = until.unwrap_or(now).since(since);
    let step = args.step.unwrap_or_else(|| UtilizationFilter::default_step(period, DEFAULT_ROWS));
    let filter = UtilizationFilter { since, until, step };
    let report = session.api.utilization(filter, session.consistency).await?;
    match session.screen.format {
        Format::Csv => session.screen.show(&report.points, |_| String::new())?,
        _ => session.screen.show(&report, |screen| table(&report, screen))?,
    }
    if session.screen.is_table() {
        session.screen.note(match report.points.is_empty() {
            true => String::from("(no samples in this period)"),
            false => format!("(each row is the average over {step})"),
        });
    }
    for id in &report.unreachable {
        session.screen.note(format!("(the samples of controller {id} could not be read)"));
    }
    Ok(())
}

fn table(report: &UtilizationReport, screen: &Screen<'_>) -> String {
    Table::new(&report.points)
        .column("TIME", |it| screen.time(it.at))
        .column(">GPUS", |it| format!("{:.1}", it.average(it.gpus)))
        .column(">ALLOCATED", |it| format!("{:.1}", it.average(it.allocated)))
        .column(">UTILIZATION", |it| {
            Cell::optional(it.utilization_percent().map(|percent| format!("{percent:.0}%")))
        })
        .column(">WAITING TASKS", |it| format!("{:.1}", it.average(it.waiting)))
        .draw(screen)
}
