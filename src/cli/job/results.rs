//! `drigs results`: prints the parameters and results of the tasks of jobs.

mod columns;
mod curves;
mod groups;

use clap::Args;

use self::columns::{Column, FIXED, usage};
use crate::job::lookup::JobArg;
use crate::screen::csv;
use crate::{Cell, Failure, Format, Screen, Session, Table};
use drigs_client::api::results::compare::{
    self, Goal, MAX_WARNINGS, Mode, Row, View, private_notice,
};
use drigs_client::api::{TaskView, json, output_files::OutputFilter, results::text};
use drigs_core::model::{Collect as _, Millis, Sort as _, counted};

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
    /// With --curves: print only the curves with this name or tag
    #[arg(long, value_name = "KEY", requires = "curves")]
    key: Option<String>,
    /// Show the mean and standard deviation of the tasks that agree in these parameters, results or `job`
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    group_by: Vec<String>,
    /// With --curves: use this step, such as epoch, for the curves that have it
    #[arg(long, value_name = "NAME", requires = "curves")]
    axis: Option<String>,
    /// With --curves: add the moving mean over this share of the points, such as 0.05
    #[arg(long, value_name = "SHARE", requires = "curves", value_parser = share)]
    smooth: Option<f64>,
    /// With --curves: add each point's attempt, and the abandoned points
    #[arg(long, requires = "curves", conflicts_with = "group_by")]
    attempts: bool,
    /// With --key: read the logs again, so that nothing is thinned
    #[arg(long, requires = "key", conflicts_with = "smooth")]
    all_points: bool,
}

const EXAMPLES: &str = "\
Examples:
  drigs results 12 --sort loss
  drigs results 12 13 --sort accuracy --reverse -o csv
  drigs results 12 --sort-min val/loss --group-by lr
  drigs results 12 --curves --key loss -o csv

A task's results and curves come from the TensorBoard scalars that it writes.
To use a log in CSV or JSON instead, give --results PATH to submit or, later, to update.
For numbers that the job prints, give --results-pattern REGEX.

A task can also append lines to the file $DRIGS_RESULTS_FILE:
  {\"step\": 100, \"loss\": 0.31}";

pub async fn run(args: ResultsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let targets =
        JobArg::resolve_all(args.jobs.as_deref().unwrap_or(&[JobArg::Last]), session).await?;
    let (api, view) = (
        session.api,
        View { key: args.key, axis: args.axis, smooth: args.smooth, all_points: args.all_points },
    );
    let mut rows = compare::rows(api, &targets, session.consistency, MAX_TASKS).await?;
    if args.curves && args.group_by.is_empty() {
        return curves::run(&rows, &view, args.attempts, session).await;
    } else if args.curves {
        return groups::curves(&rows, &args.group_by, &view, session).await;
    }
    if warn(&rows, &mut session.screen) {
        suggest_logs(&rows, session).await;
    }
    for name in args.sort.iter().chain(&args.column) {
        compare::complete(api, &mut rows, name)
            .await
            .map_err(|it| usage("--sort or --column", it))?;
    }
    let goal = args.sort_min.map(|name| Goal { name, mode: Mode::Min });
    let goal = goal.or(args.sort_max.map(|name| Goal { name, mode: Mode::Max }));
    if let Some(goal) = &goal {
        let warnings = goal
            .rank(api, &mut rows)
            .await
            .map_err(|it| usage(&format!("--sort-{}", goal.mode), it))?;
        session.screen.warn(warnings);
    }
    let all = columns::all(&rows);
    let sort = args.sort.map(|it| columns::find(&all, "--sort", &it, &rows)).transpose()?;
    let mut shown = Vec::from_iter(all.iter().filter(|_| args.column.is_empty()));
    for name in &args.column {
        if !shown.iter().any(|it| it.header == *name) {
            shown.push(columns::find(&all, "--column", name, &rows)?);
        }
    }
    let is_structured = matches!(session.screen.format, Format::Json | Format::Yaml);
    if shown.len() > MAX_COLUMNS && !is_structured {
        return Err(Failure::failed(format!(
            "the tasks have {} different names of results, and a table has at most {MAX_COLUMNS}; use --column or -o json",
            shown.len()
        )));
    }

    let (screen, best) = (&mut session.screen, goal.as_ref().map(|it| best_header(it, &all)));
    if !args.group_by.is_empty() {
        let order =
            groups::Order { mode: goal.map(|it| it.mode), column: sort, reverse: args.reverse };
        return groups::results(&rows, &args.group_by, (&shown, best.as_deref()), order, screen);
    }
    let mut sorted = Vec::from_iter(&rows);
    if let Some(Column { key, .. }) = sort {
        sorted
            .order_by(|a, b| compare::order(key.value(&a.task), key.value(&b.task), args.reverse));
    }
    if is_structured {
        let selected = Some(shown.as_slice()).filter(|_| !args.column.is_empty());
        return screen.report(&Vec::from_iter(sorted.iter().map(|it| to_json(it, selected))));
    }
    let format = if screen.format == Format::Csv { to_csv } else { table };
    screen.print(&format(&sorted, &shown, best.as_deref(), screen))
}

fn share(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|it| *it > 0.0 && *it <= 1.0)
        .ok_or("give a number above 0 and up to 1")
}

/// Prints the tasks' problems. Returns whether no task has any value, although the caller may read them.
fn warn(rows: &[Row], screen: &mut Screen<'_>) -> bool {
    let tasks = rows.iter().map(|it| &it.task);
    let private = tasks.clone().filter_map(private_notice).into_set();
    screen.warn(&private);
    let readable = tasks.clone().filter(|it| private_notice(it).is_none());
    let errors =
        readable.filter_map(|it| Some((&it.task_id, it.results.as_ref()?.error.as_ref()?)));
    for (task, error) in errors.clone().take(MAX_WARNINGS) {
        screen.note(format!("drigs: warning: task {task}: {error}"));
    }
    let count = errors.count();
    if count > MAX_WARNINGS {
        screen.note(format!(
            "drigs: warning: {} have invalid results; -o json lists them",
            counted(count, "task")
        ));
    }
    private.is_empty() && tasks.flat_map(|it| &it.results).all(|it| it.values.is_empty())
}

/// Names the first task's output files that may be logs, and the commands that read them.
async fn suggest_logs(rows: &[Row], session: &mut Session<'_>) {
    const EXTENSIONS: [&str; 5] = [".csv", ".tsv", ".json", ".jsonl", ".ndjson"];
    const MAX_SUGGESTED: usize = 10;
    session.screen.note("no task has results yet; they come from its TensorBoard scalars, the file $DRIGS_RESULTS_FILE or a log that you name");
    let Some(Row { id, task, .. }) = rows.iter().find(|it| it.task.started_at.is_some()) else {
        return;
    };
    let filter = OutputFilter {
        job: id.job,
        task: Some(id.index),
        attempt: Some(task.attempt),
        max_files: 1000,
        path: String::new(),
    };
    // Only the job's owner may list them.
    let Ok(report) = session.api.output_files(filter).await else { return };
    let files = report.attempts.iter().flat_map(|it| &it.files).map(|it| &it.path);
    let logs = files
        .filter(|path| EXTENSIONS.iter().any(|it| path.to_lowercase().ends_with(it)))
        .into_set();
    let mut logs = Vec::from_iter(logs);
    logs.order_by_key(|it| it.ends_with(".json"));
    for path in logs.iter().take(MAX_SUGGESTED) {
        let mut path = drigs_core::model::escape_glob(path);
        // Other tasks may have named their directories differently.
        if let Some((dirs, name)) = path.rsplit_once('/').filter(|_| rows.len() > 1) {
            path = "*/".repeat(dirs.split('/').count()) + name;
        }
        session.screen.note(format!(
            "  drigs update {} --results {}",
            id.job,
            shlex::try_quote(&path).unwrap_or_default()
        ));
    }
    if logs.len() > MAX_SUGGESTED {
        session
            .screen
            .note(format!("  `drigs artifacts --output-files {}` lists more files", id.job));
    }
    session.screen.note(format!(r"  drigs update {} --results-pattern 'loss[:= ]+(?P<loss>[-+.\de]+)'    # for printed numbers; adapt it to the lines in `drigs logs`", id.job));
}

fn duration(task: &TaskView, screen: &Screen<'_>) -> Option<Millis> {
    Some(task.ended_at.unwrap_or_else(|| screen.now()).since(task.started_at?))
}

fn best_text(row: &Row) -> Option<String> {
    row.best.as_ref().and_then(|it| it.value).map(text)
}

/// Returns a name such as `min(loss)` that no other column has.
fn best_header(goal: &Goal, columns: &[Column<'_>]) -> String {
    let mut header = format!("{}({})", goal.mode, goal.name);
    while columns.iter().any(|it| it.header == header) {
        header.insert_str(0, "best.");
    }
    header
}

/// `best` is the header of the best values.
fn table(
    rows: &[&Row],
    columns: &[&Column<'_>],
    best: Option<&str>,
    screen: &Screen<'_>,
) -> String {
    let mut table = Table::new(rows).column("TASK", |it| it.task.task_id.as_str());
    if let Some(header) = best {
        table =
            table.named_column(&header.replace('\n', "\\n"), |row| Cell::optional(best_text(row)));
    }
    for Column { header, key } in columns {
        let cell =
            |row: &&Row| Cell::optional(key.value(&row.task).map(|it| it.replace('\n', "\\n")));
        table = table.named_column(&header.replace('\n', "\\n"), cell);
    }
    let elapsed = |task: &TaskView| task.started_at.map(|at| screen.elapsed(at, task.ended_at));
    table
        .column("STATE", |it| Cell::state(it.task.status))
        .column(">TIME", |it| Cell::optional(elapsed(&it.task)))
        .draw(screen)
}

/// The best values come last, so that the other columns keep their positions.
fn to_csv(
    rows: &[&Row],
    columns: &[&Column<'_>],
    best: Option<&str>,
    screen: &Screen<'_>,
) -> String {
    let [id, end @ ..] = FIXED;
    let names = columns.iter().map(|it| it.header.as_str());
    let header = [id].into_iter().chain(names).chain(end).chain(best).map(String::from);
    let lines = rows.iter().map(|row @ Row { task, .. }| {
        let values = columns.iter().map(|it| it.key.value(task).unwrap_or_default().to_owned());
        let seconds = duration(task, screen).map(|it| (it.0 as f64 / 1000.0).to_string());
        let end = [task.status.to_string(), seconds.unwrap_or_default()];
        let best = best.map(|_| best_text(row).unwrap_or_default());
        [task.task_id.clone()].into_iter().chain(values).chain(end).chain(best).collect()
    });
    csv::from_rows(screen.header.then(|| header.collect()).into_iter().chain(lines))
}

fn to_json(Row { task, best, .. }: &Row, selected: Option<&[&Column<'_>]>) -> serde_json::Value {
    let mut value = match selected {
        Some(columns) => json::to_value(&columns::select(task, columns)),
        None => json::to_value(task),
    };
    if let Some(best) = best {
        value["best"] = json::to_value(best);
    }
    value
}
