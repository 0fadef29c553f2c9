//! `drigs results`: prints the parameters and results of the tasks of jobs.

mod best;
mod columns;
mod curves;

use std::{cmp::Ordering, collections::BTreeSet};

use clap::Args;
use futures::TryStreamExt as _;

use self::best::{Best, Goal, Mode};
use self::columns::{Column, FIXED, Key, private_notice};
use crate::context::pages;
use crate::job::lookup::JobArg;
use crate::screen::csv;
use crate::{Cell, Failure, Format, Screen, Session, Table};
use drigs_client::api::{MAX_PAGE_SIZE, TargetRef, TaskFilter, TaskView, json};
use drigs_core::model::{Collect as _, Millis, Sort as _, TaskId, counted};

/// Maximum number of tasks, which all must be in memory to be sorted.
const MAX_TASKS: usize = 100_000;
/// Maximum number of names of parameters and results in a table.
const MAX_COLUMNS: usize = 500;

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ResultsArgs {
    /// Job IDs, task IDs or names, such as 12, 12.3 or train [default: your last job]
    #[arg(value_name = "JOB")]
    jobs: Option<Vec<JobArg>>,
    /// Sort by this column of results or parameters, lowest first. Tasks without a finite number for it come last
    #[arg(long, value_name = "KEY")]
    sort: Option<String>,
    /// Sort highest first
    #[arg(short, long, requires = "sort", visible_alias = "desc")]
    reverse: bool,
    /// Sort by the lowest value of this curve, lowest first, and show that value
    #[arg(long, value_name = "KEY", conflicts_with_all = ["sort", "reverse", "sort_max", "curves"])]
    sort_min: Option<String>,
    /// Sort by the highest value of this curve, highest first, and show that value
    #[arg(long, value_name = "KEY", conflicts_with_all = ["sort", "reverse", "curves"])]
    sort_max: Option<String>,
    /// Show only this parameter or result. Repeat the flag for more
    #[arg(long, value_name = "KEY", conflicts_with = "curves")]
    column: Vec<String>,
    /// Print every point of the curves, instead of the last values
    #[arg(long, conflicts_with = "sort")]
    curves: bool,
    /// With --curves: print only the curves with this name
    #[arg(long, value_name = "KEY", requires = "curves")]
    key: Option<String>,
}

const EXAMPLES: &str = "\
Examples:
  drigs results 12 --sort loss
  drigs results 12 13 --sort accuracy --reverse -o csv
  drigs results 12 --sort-min val/loss --column lr --column val/loss
  drigs results 12 --curves --key loss -o csv

A task's results and curves come from the TensorBoard scalars that it writes.
To use a log in CSV or JSON instead, submit with --results PATH.

A task can also append lines to the file $DRIGS_RESULTS_FILE:
  {\"step\": 100, \"loss\": 0.31}";

/// A task, and its best value if the user asked for one.
type Row<'a> = (&'a TaskView, Option<&'a Best>);

pub async fn run(args: ResultsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let targets = JobArg::resolve_all(&args.jobs.unwrap_or(vec![JobArg::Last]), session).await?;
    let (ids, tasks) = fetch(&targets, session).await?;
    if args.curves {
        return curves::run(&ids, args.key, session).await;
    }
    let all = columns::all(&tasks);
    warn(&tasks, &all, &mut session.screen);
    let sort = args.sort.map(|it| columns::find(&all, "--sort", &it, &tasks)).transpose()?;
    let mut shown = Vec::from_iter(all.iter().filter(|_| args.column.is_empty()));
    for name in &args.column {
        if !shown.iter().any(|it| it.header == *name) {
            shown.push(columns::find(&all, "--column", name, &tasks)?);
        }
    }
    let is_structured = matches!(session.screen.format, Format::Json | Format::Yaml);
    if shown.len() > MAX_COLUMNS && !is_structured {
        return Err(Failure::failed(format!(
            "the tasks have {} different names of results, and a table has at most {MAX_COLUMNS}; use --column or -o json",
            shown.len()
        )));
    }

    let goal = args.sort_min.map(|name| Goal { name, mode: Mode::Min });
    let goal = goal.or(args.sort_max.map(|name| Goal { name, mode: Mode::Max }));
    let best = match &goal {
        Some(goal) => goal.fetch(&ids, &tasks, session).await?,
        None => Vec::new(),
    };
    let mut rows = Vec::from_iter(tasks.iter().enumerate().map(|(at, it)| (it, best.get(at))));
    if let Some(Column { key, .. }) = sort {
        rows.order_by(|a, b| compare(key.value(a.0), key.value(b.0), args.reverse));
    } else if let Some(Goal { mode, .. }) = goal {
        rows.order_by(|a, b| {
            compare(best_text(a).as_deref(), best_text(b).as_deref(), mode == Mode::Max)
        });
    }

    let (screen, best) = (&mut session.screen, goal.map(|it| best_header(&it, &all)));
    if is_structured {
        let selected = Some(shown.as_slice()).filter(|_| !args.column.is_empty());
        return screen.report(&Vec::from_iter(rows.iter().map(|it| to_json(it, selected))));
    }
    let format = if screen.format == Format::Csv { to_csv } else { table };
    screen.print(&format(&rows, &shown, best.as_deref(), screen))
}

/// Returns the tasks of `targets`, each once, and their IDs.
async fn fetch(
    targets: &[TargetRef],
    session: &Session<'_>,
) -> Result<(Vec<TaskId>, Vec<TaskView>), Failure> {
    let (mut tasks, mut seen) = (Vec::new(), BTreeSet::new());
    for (job, index) in targets.iter().map(|it| (it.job(), it.index())) {
        let filter = TaskFilter { job, index, states: vec![], limit: MAX_PAGE_SIZE, after: None };
        let mut listing = pages::tasks(session.api, filter, session.consistency);
        while let Some(task) = listing.try_next().await? {
            tasks.extend(
                seen.insert((job, task.index)).then_some((TaskId { job, index: task.index }, task)),
            );
            if tasks.len() > MAX_TASKS {
                return Err(Failure::failed(format!(
                    "with job {job}, there are more than {MAX_TASKS} tasks; read them in pages from GET /v1/jobs/{job}/tasks"
                )));
            }
        }
        if let Some(index) = index.filter(|it| !seen.contains(&(job, *it))) {
            return Err(Failure::not_found(format!("job {job} has no task {index}")));
        }
    }
    Ok(tasks.into_iter().unzip())
}

fn warn(tasks: &[TaskView], columns: &[Column<'_>], screen: &mut Screen<'_>) {
    let private = tasks.iter().filter_map(private_notice).into_set();
    screen.warn(&private);
    let readable = tasks.iter().filter(|it| private_notice(it).is_none());
    let errors =
        readable.filter_map(|it| Some((&it.task_id, it.results.as_ref()?.error.as_ref()?)));
    for (task, error) in errors.clone().take(curves::MAX_WARNINGS) {
        screen.note(format!("drigs: warning: task {task}: {error}"));
    }
    match errors.count() {
        0 if private.is_empty() && !columns.iter().any(|it| matches!(it.key, Key::Result(_))) => screen.note(
            "no task has results yet; they come from its TensorBoard scalars, the file $DRIGS_RESULTS_FILE or `submit --results`; see `drigs results -h`",
        ),
        count if count > curves::MAX_WARNINGS => {
            let tasks = counted(count, "task");
            screen
                .note(format!("drigs: warning: {tasks} have invalid results; -o json lists them"));
        }
        _ => {}
    }
}

/// Orders finite numbers first, then other text, and then missing values, in either direction.
fn compare(a: Option<&str>, b: Option<&str>, reverse: bool) -> Ordering {
    let number = |text: Option<&str>| text?.parse::<f64>().ok().filter(|it| it.is_finite());
    // A float cannot tell large integers apart.
    let integer = |text: Option<&str>| text?.parse::<i128>().ok();
    let within = match (number(a), number(b)) {
        (Some(x), Some(y)) => x.total_cmp(&y).then(integer(a).cmp(&integer(b))),
        _ => a.cmp(&b),
    };
    let class = |text: Option<&str>| (number(text).is_none(), text.is_none());
    class(a).cmp(&class(b)).then(if reverse { within.reverse() } else { within })
}

fn duration(task: &TaskView, screen: &Screen<'_>) -> Option<Millis> {
    Some(task.ended_at.unwrap_or_else(|| screen.now()).since(task.started_at?))
}

fn best_text((_, best): &Row<'_>) -> Option<String> {
    best.and_then(|it| it.value).map(curves::text)
}

/// Returns a name such as `min(loss)` that no other column has.
fn best_header(goal: &Goal, columns: &[Column<'_>]) -> String {
    let mut header = format!("{}({})", goal.mode.as_str(), goal.name);
    while columns.iter().any(|it| it.header == header) {
        header.insert_str(0, "best.");
    }
    header
}

/// `best` is the header of the best values.
fn table(
    rows: &[Row<'_>],
    columns: &[&Column<'_>],
    best: Option<&str>,
    screen: &Screen<'_>,
) -> String {
    let mut table = Table::new(rows).column("TASK", |(task, _)| task.task_id.as_str());
    if let Some(header) = best {
        table =
            table.named_column(&header.replace('\n', "\\n"), |row| Cell::optional(best_text(row)));
    }
    for Column { header, key } in columns {
        let cell =
            |(task, _): &Row<'_>| Cell::optional(key.value(task).map(|it| it.replace('\n', "\\n")));
        table = table.named_column(&header.replace('\n', "\\n"), cell);
    }
    let elapsed = |task: &TaskView| task.started_at.map(|at| screen.elapsed(at, task.ended_at));
    table
        .column("STATE", |(task, _)| Cell::state(task.status))
        .column(">TIME", |(task, _)| Cell::optional(elapsed(task)))
        .draw(screen)
}

/// The best values come last, so that the other columns keep their positions.
fn to_csv(
    rows: &[Row<'_>],
    columns: &[&Column<'_>],
    best: Option<&str>,
    screen: &Screen<'_>,
) -> String {
    let [id, end @ ..] = FIXED;
    let names = columns.iter().map(|it| it.header.as_str());
    let header = [id].into_iter().chain(names).chain(end).chain(best).map(String::from);
    let lines = rows.iter().map(|row @ (task, _)| {
        let values = columns.iter().map(|it| it.key.value(task).unwrap_or_default().to_owned());
        let seconds = duration(task, screen).map(|it| (it.0 as f64 / 1000.0).to_string());
        let end = [task.status.to_string(), seconds.unwrap_or_default()];
        let best = best.map(|_| best_text(row).unwrap_or_default());
        [task.task_id.clone()].into_iter().chain(values).chain(end).chain(best).collect()
    });
    csv::from_rows(screen.header.then(|| header.collect()).into_iter().chain(lines))
}

fn to_json((task, best): &Row<'_>, selected: Option<&[&Column<'_>]>) -> serde_json::Value {
    let mut value = match selected {
        Some(columns) => json::to_value(&columns::select(task, columns)),
        None => json::to_value(task),
    };
    if let Some(best) = best {
        value["best"] = json::to_value(best);
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Others sorted numbers as text (comet-ml/issue-tracking#109), took NaN for zero (microsoft/nni#2775), or failed on a mix of
    /// NaN and missing values (mlflow/mlflow#3406).
    #[test]
    fn numbers_sort_by_value_and_the_rest_comes_last() {
        let sorted = |reverse| {
            let texts = "1100 NaN -Infinity - 150 1e-05 9007199254740993 -2 9007199254740992";
            let mut values =
                Vec::from_iter(texts.split(' ').map(|it| Some(it).filter(|_| it != "-")));
            values.sort_by(|a, b| compare(*a, *b, reverse));
            Vec::from_iter(values.iter().map(|it| it.unwrap_or("-"))).join(" ")
        };
        assert_eq!(
            sorted(false),
            "-2 1e-05 150 1100 9007199254740992 9007199254740993 -Infinity NaN -"
        );
        assert_eq!(
            sorted(true),
            "9007199254740993 9007199254740992 1100 150 1e-05 -2 NaN -Infinity -"
        );
    }
}
