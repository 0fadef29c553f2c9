//! `drigs results`: prints the parameters and results of the tasks of jobs.

mod curves;

use std::{cmp::Ordering, collections::BTreeSet};

use clap::Args;
use futures::TryStreamExt as _;

use crate::context::pages;
use crate::job::lookup::JobArg;
use crate::screen::csv;
use crate::{Cell, Failure, Format, Screen, Session, Table};
use drigs_client::api::{MAX_PAGE_SIZE, TargetRef, TaskFilter, TaskView, results::PRIVATE};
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
    /// Print every point of the curves that appended lines form, instead of the last values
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
  drigs results 12 --curves --key loss -o csv

A task reports results by writing a JSON object to the file $DRIGS_RESULTS_FILE:
  drigs submit --project --sweep lr=0.1,0.01 -- \\
    sh -c 'python train.py --lr $lr && cp metrics.json $DRIGS_RESULTS_FILE'

A running task shows what it last wrote. Lines that it appends form curves:
  {\"step\": 100, \"loss\": 0.31}";

/// A column of parameters or of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key<'a> {
    Parameter(&'a str),
    Result(&'a str),
}

pub async fn run(args: ResultsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let targets = JobArg::resolve_all(&args.jobs.unwrap_or(vec![JobArg::Last]), session).await?;
    let (ids, tasks) = fetch(&targets, session).await?;
    if args.curves {
        return curves::run(&ids, args.key, session).await;
    }
    let keys = Vec::from_iter(tasks.iter().flat_map(Key::all_of).into_set());
    let mut rows = Vec::from_iter(&tasks);
    warn(&tasks, &keys, &mut session.screen);
    if let Some(name) = &args.sort {
        let key = keys.iter().find(|key| key.header(&keys) == *name).ok_or_else(|| {
            let known = Vec::from_iter(keys.iter().take(20).map(|it| it.header(&keys))).join(", ");
            let hint = match keys.is_empty() {
                true if tasks.iter().any(|it| private_notice(it).is_some()) => PRIVATE,
                true => "there are none yet",
                false => "choose one of: ",
            };
            Failure::usage(format!(
                "--sort: no task has a result or parameter `{name}`; {hint}{known}"
            ))
        })?;
        rows.order_by(|a, b| compare(key.value(a), key.value(b), args.reverse));
    }
    let screen = &mut session.screen;
    if keys.len() > MAX_COLUMNS && !matches!(screen.format, Format::Json | Format::Yaml) {
        return Err(Failure::failed(format!(
            "the tasks have {} different names of results, and a table has at most {MAX_COLUMNS}; use -o json",
            keys.len()
        )));
    }
    match screen.format {
        Format::Csv => screen.print(&to_csv(&rows, &keys, screen)),
        _ => screen.show(&rows, |screen| table(&rows, &keys, screen)),
    }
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

fn private_notice(task: &TaskView) -> Option<&String> {
    task.results.as_ref()?.error.as_ref().filter(|it| it.starts_with(PRIVATE))
}

fn warn(tasks: &[TaskView], keys: &[Key<'_>], screen: &mut Screen<'_>) {
    let private = tasks.iter().filter_map(private_notice).into_set();
    screen.warn(&private);
    let readable = tasks.iter().filter(|it| private_notice(it).is_none());
    let errors =
        readable.filter_map(|it| Some((&it.task_id, it.results.as_ref()?.error.as_ref()?)));
    for (task, error) in errors.clone().take(curves::MAX_WARNINGS) {
        screen.note(format!("drigs: warning: task {task}: {error}"));
    }
    match errors.count() {
        0 if private.is_empty() && !keys.iter().any(|key| matches!(key, Key::Result(_))) => screen.note(
            "no task has results yet; a task reports them in the file $DRIGS_RESULTS_FILE; see `drigs results -h`",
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

fn table(rows: &[&TaskView], keys: &[Key<'_>], screen: &Screen<'_>) -> String {
    let table = Table::new(rows).column("TASK", |task| task.task_id.as_str());
    let table = keys.iter().fold(table, |table, key| {
        let cell = |task: &&TaskView| key.value(task).map(|it| it.replace('\n', "\\n"));
        table.named_column(&key.header(keys), |task| Cell::optional(cell(task)))
    });
    let elapsed = |task: &&TaskView| task.started_at.map(|at| screen.elapsed(at, task.ended_at));
    table
        .column("STATE", |task| Cell::state(task.status))
        .column(">TIME", |task| Cell::optional(elapsed(task)))
        .draw(screen)
}

fn to_csv(rows: &[&TaskView], keys: &[Key<'_>], screen: &Screen<'_>) -> String {
    let names = keys.iter().map(|key| key.header(keys));
    let header =
        ["task_id".into()].into_iter().chain(names).chain(FIXED[1..].iter().map(|it| (*it).into()));
    let lines = rows.iter().map(|task| {
        let values = keys.iter().map(|key| key.value(task).unwrap_or_default().to_owned());
        let seconds = duration(task, screen).map(|it| (it.0 as f64 / 1000.0).to_string());
        let end = [task.status.to_string(), seconds.unwrap_or_default()];
        [task.task_id.clone()].into_iter().chain(values).chain(end).collect()
    });
    csv::from_rows(screen.header.then(|| header.collect()).into_iter().chain(lines))
}

/// The names of the other columns in CSV.
const FIXED: [&str; 3] = ["task_id", "status", "seconds"];

impl<'a> Key<'a> {
    fn all_of(task: &'a TaskView) -> impl Iterator<Item = Key<'a>> {
        let results = task.results.iter().flat_map(|it| it.values.keys());
        task.parameters.keys().map(|it| Key::Parameter(it)).chain(results.map(|it| Key::Result(it)))
    }

    /// Returns the column's name, with a prefix if another column has the same. `all` is sorted.
    fn header(self, all: &[Key<'_>]) -> String {
        match self {
            Key::Result(name)
                if FIXED.contains(&name) || all.binary_search(&Key::Parameter(name)).is_ok() =>
            {
                format!("results.{name}")
            }
            Key::Parameter(name) if FIXED.contains(&name) => format!("parameters.{name}"),
            Key::Parameter(name) | Key::Result(name) => name.to_owned(),
        }
    }

    fn value(self, task: &TaskView) -> Option<&str> {
        let value = match self {
            Key::Parameter(name) => task.parameters.get(name),
            Key::Result(name) => task.results.as_ref()?.values.get(name),
        };
        value.map(String::as_str)
    }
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
