//! `drigs results --curves`: prints the points of the tasks' curves.

use crate::screen::csv;
use crate::{Failure, Format, Screen, Session, Table};
use drigs_client::api::results::{Curve, CurveFilter, MAX_TASKS, TaskCurves};
use drigs_core::model::{TaskId, counted};

/// Maximum number of tasks whose errors are printed.
pub const MAX_WARNINGS: usize = 5;
/// Maximum number of points, which are all in memory.
const MAX_POINTS: usize = 2_000_000;

/// A task's ID, one of its curves, and the index of a point.
type Row<'a> = (&'a str, &'a Curve, usize);

pub async fn run(
    tasks: &[TaskId],
    key: Option<String>,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let (mut found, mut points) = (Vec::new(), 0);
    for filter in batches(tasks, key.as_deref()) {
        for mut task in session.api.curves(filter).await? {
            task.curves.retain(|it| !it.steps.is_empty());
            points += task.curves.iter().map(|it| it.steps.len()).sum::<usize>();
            found.push(task);
        }
        if points > MAX_POINTS {
            return Err(Failure::failed(format!(
                "the curves have more than {MAX_POINTS} points; name fewer tasks, or one curve with --key"
            )));
        }
    }
    let screen = &mut session.screen;
    warn(&found, key.as_deref(), screen);
    let curves =
        found.iter().flat_map(|task| task.curves.iter().map(|it| (task.task_id.as_str(), it)));
    let rows: Vec<Row<'_>> =
        curves.flat_map(|(task, it)| (0..it.steps.len()).map(move |at| (task, it, at))).collect();
    if screen.format != Format::Csv {
        return screen.show(&found, |screen| table(&rows, screen));
    }
    let header = screen
        .header
        .then(|| ["task_id", "name", "axis", "step", "value"].map(String::from).into());
    let lines = rows.iter().map(|(task, it, at)| {
        vec![
            (*task).into(),
            it.name.clone(),
            it.axis.clone(),
            text(it.steps[*at]),
            text(it.values[*at]),
        ]
    });
    screen.print(&csv::from_rows(header.into_iter().chain(lines)))
}

/// Returns the requests for the curves of `tasks`, in their order.
pub fn batches(tasks: &[TaskId], key: Option<&str>) -> Vec<CurveFilter> {
    let batches = tasks.chunk_by(|a, b| a.job == b.job).flat_map(|it| it.chunks(MAX_TASKS));
    Vec::from_iter(batches.map(|batch| CurveFilter {
        job: batch[0].job,
        tasks: batch.iter().map(|it| it.index).collect(),
        key: key.map(str::to_owned),
    }))
}

fn warn(tasks: &[TaskCurves], key: Option<&str>, screen: &mut Screen<'_>) {
    let errors =
        Vec::from_iter(tasks.iter().filter_map(|it| Some((&it.task_id, it.error.as_ref()?))));
    screen.warn(errors.iter().take(MAX_WARNINGS).map(|(task, it)| format!("task {task}: {it}")));
    if errors.len() > MAX_WARNINGS {
        screen.warn([format!(
            "{} have incomplete curves; -o json lists them",
            counted(errors.len(), "task")
        )]);
    }
    let mut curves = tasks.iter().flat_map(|it| &it.curves).peekable();
    if curves.peek().is_none() {
        let name = key.map(|it| format!(" named `{it}`")).unwrap_or_default();
        screen.note(format!(
            "no task has a curve{name}; a curve needs two lines in $DRIGS_RESULTS_FILE; see `drigs results -h`"
        ));
    } else if curves.any(|it| it.thinned) {
        screen.note(
            "long curves are thinned; they keep their first, last, lowest and highest values",
        );
    }
}

fn table(rows: &[Row<'_>], screen: &Screen<'_>) -> String {
    Table::new(rows)
        .column("TASK", |(task, ..)| *task)
        .column("NAME", |(_, curve, _)| curve.name.replace('\n', "\\n"))
        .column("AXIS", |(_, curve, _)| curve.axis.as_str())
        .column(">STEP", |(_, curve, at)| text(curve.steps[*at]))
        .column("VALUE", |(_, curve, at)| text(curve.values[*at]))
        .draw(screen)
}

/// Returns the shortest text that reads back as `number`.
pub fn text(number: f64) -> String {
    format!("{number:?}").trim_end_matches(".0").to_owned()
}
