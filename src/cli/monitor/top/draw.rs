//! Rendering of `drigs top`.

use std::collections::BTreeMap;

use ratatui::{
    Frame,
    layout::{Constraint, Layout, Rect},
    style::{Color, Modifier, Style, Stylize as _},
    text::{Line, Span, Text},
    widgets::{Block, Borders, Cell, Paragraph, Row, Table, TableState, Wrap},
};

use super::app::{App, Details, Focus, Mode, Snapshot};
use crate::{
    job::jobs::{reason_or_worker, run_time},
    screen::Screen,
};
use drigs_client::api::{GpuView, JobView, WorkerView};
use drigs_core::model::{Collect as _, ForeignProgram, JobId, TaskState, UserName, counted};

/// Width of a usage bar, in characters.
const BAR_WIDTH: usize = 10;
/// Percentage of the available height that the worker pane gets when the worker and job lists do not both fit.
const WORKER_PANE_PERCENT: u16 = 40;

pub fn draw(frame: &mut Frame<'_>, app: &mut App, screen: &Screen<'_>) {
    let rows = Layout::vertical([Constraint::Length(2), Constraint::Min(0), Constraint::Length(1)]);
    let [head, body, foot] = rows.areas(frame.area());
    let Some(snapshot) = app.snapshot() else {
        let text = app.error.clone().unwrap_or_else(|| String::from("connecting …"));
        frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), frame.area());
        return;
    };
    frame.render_widget(summary(snapshot, app.error.as_deref(), screen), head);
    match &app.mode {
        Mode::Details(job, details) => {
            frame.render_widget(details_pane(*job, details.as_ref(), body), body)
        }
        Mode::List | Mode::Filter | Mode::Cancel(_) => {
            let workers = worker_rows(snapshot, screen);
            let job_rows = u16::try_from(app.jobs().len().max(1) + 1).unwrap_or(u16::MAX);
            let max =
                (body.height * WORKER_PANE_PERCENT / 100).max(body.height.saturating_sub(job_rows));
            let height = (workers.len() as u16).saturating_add(1).min(max.max(3));
            let parts = Layout::vertical([Constraint::Length(height), Constraint::Min(0)]);
            let [above, below] = parts.areas(body);
            draw_workers(frame, app, workers, above);
            draw_jobs(frame, app, screen, below);
        }
    }
    frame.render_widget(keys(app), foot);
}

/// Returns the two header lines: cluster health and resource usage.
fn summary(snapshot: &Snapshot, error: Option<&str>, screen: &Screen<'_>) -> Text<'static> {
    let status = &snapshot.status;
    let leader = match (error, status.leader) {
        (Some(error), _) => format!("not up to date: {error}").red().bold(),
        (None, None) => String::from("no leader: no jobs start until one is elected").red().bold(),
        (None, Some(leader)) => Span::from(format!("leader: controller {leader}")),
    };
    let counts = (status.controllers_reachable, status.controllers);
    let controllers = format!("  {} of {}", counts.0, counted(counts.1, "controller"));
    let controllers = match counts.0 == counts.1 {
        true => Span::from(controllers),
        false => controllers.yellow(),
    };
    let first = vec![
        "DRIGS  ".bold(),
        leader,
        controllers,
        Span::from(format!("  {} of {}", status.workers_ready, counted(status.workers, "worker"))),
        Span::from(format!("  {}", screen.time(screen.now()))),
    ];
    let tasks = &status.tasks;
    let waiting = tasks.queued + tasks.pending;
    let used = u64::from(status.gpus_used);
    let second = vec![
        Span::from("GPUs "),
        bar(used, u64::from(status.gpus)).green(),
        Span::from(format!(" {used}/{}  CPUs ", status.gpus)),
        bar(status.cpus_used.0, status.cpus.0).green(),
        Span::from(format!(" {}/{}", status.cpus_used, status.cpus)),
        Span::from(format!("  tasks: {} running, {waiting} waiting", tasks.running)),
    ];
    Text::from(vec![Line::from(first), Line::from(second)])
}

/// Returns a usage bar that shows `part` as a fraction of `whole`.
fn bar(part: u64, whole: u64) -> String {
    let full = (part * BAR_WIDTH as u64).div_ceil(whole.max(1)).min(BAR_WIDTH as u64) as usize;
    format!("{}{}", "█".repeat(full), "░".repeat(BAR_WIDTH - full))
}

/// Returns one row per GPU, with the worker's name on its first row. A worker without GPUs gets one row.
fn worker_rows(snapshot: &Snapshot, screen: &Screen<'_>) -> Vec<Row<'static>> {
    let owners = snapshot.jobs.iter().map(|job| (job.job_id, job.user.clone())).into_map();
    let mut rows = Vec::new();
    for worker in &snapshot.workers {
        // Show why a worker is not ready on its first row only.
        let reason = worker.reason.as_deref().and_then(|reason| reason.lines().next());
        let reason = reason.unwrap_or_default();
        let gpus = snapshot.gpus.iter().filter(|gpu| gpu.worker == worker.name).enumerate();
        let mut gpus: Vec<[Cell<'static>; 5]> = gpus
            .map(|(index, gpu)| {
                gpu_cells(gpu, &owners, if index == 0 { reason } else { "" }, screen)
            })
            .collect();
        if gpus.is_empty() {
            gpus.push(["no GPU", "", "", "", reason].map(|text| Cell::from(text.to_owned())));
        }
        for (index, cells) in gpus.into_iter().enumerate() {
            let name =
                if index == 0 { worker_cells(worker) } else { [Cell::from(""), Cell::from("")] };
            rows.push(Row::new(name.into_iter().chain(cells)));
        }
    }
    rows
}

fn worker_cells(worker: &WorkerView) -> [Cell<'static>; 2] {
    let colour = match worker.status.as_str() {
        "READY" => Color::Green,
        "UNREACHABLE" => Color::Red,
        _ => Color::Yellow,
    };
    [Cell::from(worker.name.clone().bold()), Cell::from(worker.status.clone().fg(colour))]
}

fn gpu_cells(
    gpu: &GpuView,
    owners: &BTreeMap<JobId, UserName>,
    reason: &str,
    screen: &Screen<'_>,
) -> [Cell<'static>; 5] {
    let total = gpu.total_memory_bytes;
    // Fall back to the allocated VRAM if the driver does not report usage.
    let used = gpu.used_memory_bytes.unwrap_or(total - gpu.available_memory_bytes);
    let health = match crate::monitor::withhold::shown_state(gpu) {
        "HEALTHY" => Span::from("ok"),
        "QUARANTINED" => Span::from("QUARANTINED").red(),
        other => Span::from(other.to_owned()).yellow(),
    };
    let owner = |attempt: &String| {
        let job = attempt.split('.').next().and_then(|job| job.parse().ok());
        match job.and_then(|job| owners.get(&job)) {
            Some(user) => format!("{attempt} ({user})"),
            None => attempt.clone(),
        }
    };
    let held_by: Vec<String> = gpu.held_by.iter().map(owner).collect();
    let foreign = gpu.foreign_memory_bytes.filter(|bytes| bytes.0 >> 28 > 0);
    let programs = ForeignProgram::describe(&gpu.foreign_programs, &|at| screen.time(at));
    let foreign = match foreign {
        Some(bytes) if programs.is_empty() => format!("{bytes} used by other processes"),
        Some(bytes) => format!("{programs} ({bytes} outside DRIGS)"),
        None => programs,
    };
    let held_by = held_by.join(", ");
    let more = [Some(&*foreign), gpu.reason.as_deref(), Some(reason)].into_iter().flatten();
    let last = [held_by.as_str()].into_iter().chain(more).filter(|text| !text.is_empty());
    let last: Vec<&str> = last.collect();
    [
        Cell::from(gpu.device_id.clone()),
        Cell::from(format!("{} {used}/{total}", bar(used.0, total.0))),
        Cell::from(gpu.utilization_percent.map(|busy| format!("{busy}%")).unwrap_or_default()),
        Cell::from(health),
        Cell::from(last.join("; ")),
    ]
}

fn draw_workers(frame: &mut Frame<'_>, app: &mut App, workers: Vec<Row<'static>>, area: Rect) {
    let overflows = workers.len() >= usize::from(area.height);
    let [area, footer] =
        Layout::vertical([Constraint::Min(0), Constraint::Length(overflows.into())]).areas(area);
    let visible = usize::from(area.height.saturating_sub(1));
    app.scroll = app.scroll.min(workers.len().saturating_sub(visible));
    let hidden = workers.len().saturating_sub(visible);
    let states = app.snapshot().into_iter().flat_map(|it| &it.workers).map(|it| it.status.as_str());
    let state_width = states.map(str::len).fold(8, usize::max) as u16;
    let widths = [
        Constraint::Max(20),
        Constraint::Length(state_width),
        Constraint::Length(6),
        Constraint::Length(22),
        Constraint::Length(4),
        Constraint::Length(11),
        Constraint::Fill(1),
    ];
    let keys = if app.focus == Focus::Workers { "↑↓" } else { "tab, then ↑↓" };
    let hint = format!(
        "{hidden} of {} rows hidden ({} above); {keys} to scroll",
        workers.len(),
        app.scroll
    );
    frame.render_widget(Line::from(hint.yellow()), footer);
    let names = ["WORKER", "STATE", "GPU", "VRAM", "BUSY", "HEALTH", "HELD BY"];
    let rows = workers.into_iter().skip(app.scroll);
    let table = Table::new(rows, widths).header(header(&names, app.focus == Focus::Workers));
    frame.render_widget(table, area);
}

fn header(names: &[&'static str], in_focus: bool) -> Row<'static> {
    let style = Style::new().add_modifier(Modifier::BOLD);
    let style = if in_focus { style.fg(Color::Cyan) } else { style };
    Row::new(names.iter().map(|name| Cell::from(*name))).style(style)
}

fn draw_jobs(frame: &mut Frame<'_>, app: &App, screen: &Screen<'_>, area: Rect) {
    let jobs = app.jobs();
    let current = app.current();
    let rows = jobs.iter().map(|job| job_row(job, screen));
    let widths = [
        Constraint::Length(7),
        Constraint::Max(24),
        Constraint::Max(12),
        Constraint::Length(10),
        Constraint::Length(4),
        Constraint::Length(8),
        Constraint::Fill(1),
    ];
    let names = ["JOB", "NAME", "USER", "STATE", "GPUS", "TIME", "REASON/WORKER"];
    let table = Table::new(rows, widths)
        .header(header(&names, app.focus == Focus::Jobs))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED))
        .highlight_symbol("> ");
    let index = jobs.iter().position(|job| Some(job.job_id) == current);
    let mut state = TableState::new().with_selected(index);
    frame.render_stateful_widget(table, area, &mut state);
}

fn job_row(job: &JobView, screen: &Screen<'_>) -> Row<'static> {
    let colour = match job.status {
        TaskState::Running => Color::Green,
        TaskState::Scheduled => Color::Cyan,
        TaskState::Recovering => Color::Yellow,
        TaskState::Failed => Color::Red,
        TaskState::Pending | TaskState::Queued | TaskState::Completed | TaskState::Cancelled => {
            Color::Reset
        }
    };
    let waited = screen.elapsed(job.submitted_at, None);
    let time = Some(run_time(job, screen)).filter(|time| !time.is_empty());
    Row::new([
        Cell::from(job.job_id.to_string()),
        Cell::from(job.name.clone()),
        Cell::from(job.user.to_string()),
        Cell::from(job.status.to_string().fg(colour)),
        Cell::from(job.gpus.to_string()),
        // For a waiting job, show the time since submission in parentheses.
        Cell::from(time.unwrap_or_else(|| format!("({waited})"))),
        Cell::from(reason_or_worker(job)),
    ])
}

/// Renders a job's details pane: why the job is in its current state, then as many of its last log lines as fit.
fn details_pane(job: JobId, details: Option<&Details>, area: Rect) -> Paragraph<'static> {
    let Some(details) = details else { return Paragraph::new(format!("job {job} …")) };
    let mut lines: Vec<Line<'static>> =
        details.explanation.lines().map(|line| Line::from(line.to_owned())).collect();
    if let Some(first) = lines.first_mut() {
        *first = std::mem::take(first).bold();
    }
    lines.push(Line::from(""));
    let visible = usize::from(area.height).saturating_sub(lines.len() + 1);
    // Like a terminal, drop text that a carriage return overwrites.
    let printed = details
        .output
        .lines()
        .map(|line| line.rsplit('\r').find(|part| !part.is_empty()).unwrap_or_default());
    let printed: Vec<&str> = printed.collect();
    let last = &printed[printed.len().saturating_sub(visible)..];
    lines.extend(last.iter().map(|line| Line::from((*line).to_owned())));
    Paragraph::new(lines).block(Block::new().borders(Borders::TOP))
}

fn keys(app: &App) -> Line<'static> {
    let sorted = format!("s sorted {}", app.order.name());
    let text = match &app.mode {
        Mode::Cancel(job) => {
            return Line::from(format!("Cancel job {job}? y for yes, any other key for no").bold());
        }
        Mode::Filter => {
            return Line::from(vec!["/".bold(), Span::from(format!("{}▏", app.filter))]);
        }
        Mode::Details(..) => String::from("esc back  c cancel  q quit"),
        Mode::List if app.message.is_some() => app.message.clone().unwrap_or_default(),
        Mode::List if !app.filter.is_empty() => {
            format!("filter: `{}`  esc clear  {sorted}  q quit", app.filter)
        }
        Mode::List => {
            let more = app.snapshot().is_some_and(|snapshot| snapshot.truncated);
            let more = if more { "  + older" } else { "" };
            format!(
                "↑↓ select  enter explain  c cancel  / filter  {sorted}  tab workers  q quit{more}"
            )
        }
    };
    Line::from(text.dim())
}
