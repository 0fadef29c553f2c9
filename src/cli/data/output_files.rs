//! Tells the owner of a job where its output files are.

use std::path::Path;

use crate::screen::table::Table;
use crate::{Failure, Screen, Session};
use drigs_client::api::output_files::{
    AttemptOutput, OutputFile, OutputFilter, OutputPlace, OutputReport,
};
use drigs_client::api::{JobDetail, TargetRef};
use drigs_core::model::{Bytes, Collect as _, TaskState, counted};

/// Maximum number of attempts and nodes that `drigs inspect` shows.
const MAX_ROWS: usize = 8;

/// Runs `drigs artifacts --output-files`.
pub async fn list(
    target: TargetRef,
    (attempt, node): (Option<u32>, Option<u32>),
    path: &Path,
    limit: u32,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let filter = OutputFilter {
        attempt,
        max_files: limit,
        path: path.to_string_lossy().into_owned(),
        ..filter(target)
    };
    let mut report = session.api.output_files(filter).await?;
    report.attempts.retain(|it| node.is_none_or(|node| node == it.node));
    session.screen.show(&report.attempts, |screen| table(&report.attempts, screen))?;
    if !session.screen.is_table() {
        return Ok(());
    }
    for entry in &report.attempts {
        let is_cut = path.as_os_str().is_empty() && (entry.files.len() as u64) < entry.file_count;
        let cut = if is_cut {
            format!("; the first {} are listed", entry.files.len())
        } else {
            String::new()
        };
        session.screen.note(format!("{}{cut}", describe(entry, &report, &session.screen)));
    }
    if report.attempts.is_empty() {
        session.screen.note(format!("no such attempt of job {target} has started"));
    }
    if report.more > 0 {
        session
            .screen
            .note(format!("(not shown: {} more; name a task or an --attempt)", report.more));
    }
    Ok(())
}

/// Returns the entries of the ended attempts that have or had output files, or `None` if there are none or the user may not know.
pub async fn find(
    target: TargetRef,
    detail: &JobDetail,
    session: &Session<'_>,
) -> Option<OutputReport> {
    let has_ended = detail.job.status.is_final()
        || detail
            .task_list
            .iter()
            .any(|it| it.attempt > 1 || it.earlier_run.is_some() || it.status.is_final());
    if !has_ended || detail.job.started_at.is_none() || !detail.spec.may_have_own_dir() {
        return None;
    }
    let mut report = session.api.output_files(filter(target)).await.ok()?;
    report.attempts.retain(|it| {
        !it.is_running && !matches!(it.place, OutputPlace::Empty | OutputPlace::Shared)
    });
    Some(report).filter(|it| !it.attempts.is_empty())
}

/// Returns the lines of `drigs inspect`.
pub fn rows(report: &OutputReport, screen: &Screen<'_>) -> Vec<String> {
    let mut rows = Vec::from_iter(
        report.attempts.iter().take(MAX_ROWS).map(|it| describe(it, report, screen)),
    );
    if report.attempts.len() > MAX_ROWS || report.more > 0 {
        rows.push(String::from("and more; see `drigs artifacts --output-files`"));
    }
    rows
}

/// Prints one line that says how to fetch the output files that are kept for the job, if there are any. A job that has stored the
/// artifacts that it names needs no hint.
pub async fn print_hint(target: TargetRef, session: &mut Session<'_>) {
    let Ok(detail) = session.api.job(target.job(), session.consistency).await else { return };
    if detail.job.status == TaskState::Completed && !detail.spec.remote().artifacts.is_empty() {
        return;
    }
    let Some(OutputReport { attempts: mut kept, more }) = find(target, &detail, session).await
    else {
        return;
    };
    kept.retain(|it| it.file_count > 0 && (it.expires_at.is_some() || it.is_stored));
    if detail.spec.remote().resumable {
        // Each attempt has the files of the one before.
        let last = kept.iter().map(|it| (it.attempt.task, it.attempt.number)).into_map();
        kept.retain(|it| last[&it.attempt.task] == it.attempt.number);
    }
    let Some(until) = kept.iter().map(|it| it.expires_at).min() else { return };
    let (count, size) = kept
        .iter()
        .fold((0, Bytes(0)), |(count, size), it| (count + it.file_count, size + it.size));
    let places = kept
        .iter()
        .map(|it| if it.place == OutputPlace::Store { "the store" } else { it.worker.as_str() });
    let places = Vec::from_iter(places.into_set()).join(", ");
    let until = until.map(|at| format!(" until {}", session.screen.time(at))).unwrap_or_default();
    let last = kept.iter().map(|it| it.attempt.number).max().unwrap_or(1);
    let is_earlier = !detail.job.is_array && detail.task_list.iter().any(|it| it.attempt > last);
    let attempt = if is_earlier { format!(" --attempt {last}") } else { String::new() };
    let from = if detail.spec.remote().artifacts.is_empty() { "" } else { " --from worker" };
    session.screen.note(format!(
        "job {target} left {}{} ({size}), kept by {places}{until}; fetch with `drigs cp{from}{attempt} {target}: job-{target}`",
        if more > 0 { "over " } else { "" },
        counted(count, "output file")
    ));
}

fn filter(target: TargetRef) -> OutputFilter {
    OutputFilter { job: target.job(), task: target.index(), ..OutputFilter::default() }
}

fn describe(entry: &AttemptOutput, report: &OutputReport, screen: &Screen<'_>) -> String {
    let has_nodes = report.attempts.iter().any(|it| it.node > 0);
    let node = if has_nodes { format!(", node {}", entry.node) } else { String::new() };
    format!("attempt {}{node}: {}", entry.attempt, entry.describe(&|at| screen.time_and_age(at)))
}

fn table(attempts: &[AttemptOutput], screen: &Screen<'_>) -> String {
    let rows: Vec<(&AttemptOutput, &OutputFile)> = attempts
        .iter()
        .flat_map(|entry| entry.files.iter().map(move |file| (entry, file)))
        .collect();
    Table::new(&rows)
        .column("ATTEMPT", |it| it.0.attempt.to_string())
        .when(screen.is_wide() || attempts.iter().any(|it| it.node > 0))
        .column("NODE", |it| it.0.node.to_string())
        .when(true)
        .column("SIZE", |it| it.1.size.to_string())
        .column("PATH", |it| it.1.path.clone())
        .draw(screen)
}
