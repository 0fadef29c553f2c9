//! `drigs results --curves`: prints the points of the tasks' curves.

use std::{borrow::Cow, collections::BTreeSet, iter::repeat_n};

use futures::{StreamExt as _, TryStreamExt as _};

use crate::screen::csv;
use crate::{Failure, Format, Screen, Session};
use drigs_client::api::results::compare::{self, MAX_WARNINGS, Row, View};
use drigs_client::api::results::{Curve, Point, TaskCurves, text};
use drigs_core::model::counted;

/// Maximum number of points, which are all in memory.
const MAX_POINTS: usize = 2_000_000;
/// The number of lines that are formatted at a time.
const CHUNK: usize = 1000;

pub type Line<'a> = Vec<Cow<'a, str>>;

/// `has_attempts` adds each point's attempt, and the abandoned points.
pub async fn run(
    rows: &[Row],
    view: &View,
    has_attempts: bool,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let ids = Vec::from_iter(rows.iter().map(|it| it.id));
    let (mut tasks, mut found, mut points) =
        (compare::curves(session.api, &ids, view).boxed(), Vec::new(), 0);
    let mut names = BTreeSet::new();
    while let Some(mut task) = tasks.try_next().await? {
        names.extend(task.curves.iter().map(|it| it.name.clone()));
        task.curves.retain(|it| !it.points.is_empty() || !it.abandoned.is_empty());
        points += task.curves.iter().map(|it| it.points.len()).sum::<usize>();
        found.push(task);
        if points > MAX_POINTS {
            return Err(Failure::failed(format!(
                "the curves have more than {MAX_POINTS} points; name fewer tasks, or one curve with --key"
            )));
        }
    }
    let screen = &mut session.screen;
    let is_structured = matches!(screen.format, Format::Json | Format::Yaml);
    warn(&found, view, has_attempts || is_structured, screen);
    if found.iter().all(|it| it.curves.is_empty()) {
        screen.note(match view.key.as_ref().filter(|_| !names.is_empty()) {
            Some(key) => format!(
                "no task has a curve named `{key}`; {}",
                compare::choices(names.iter(), rows)
            ),
            None => String::from("no task has a curve; `drigs results JOB` says how to get one"),
        });
    }
    if is_structured {
        return screen.report(&found);
    }
    let mut header = vec!["task_id", "name", "axis", "step", "value"];
    header.extend(view.smooth.map(|_| "smoothed"));
    header.extend(["attempt", "abandoned"].iter().filter(|_| has_attempts));
    let curves = found.iter().flat_map(|task| task.curves.iter().map(move |it| (task, it)));
    print(
        &header,
        &|| Box::new(curves.clone().flat_map(|(task, it)| lines(task, it, view, has_attempts))),
        screen,
    )
}

/// Prints lines as CSV or as a table, without holding them all. A table's first column is `TASK`, and its steps are aligned right.
pub fn print<'a>(
    header: &[&str],
    lines: &dyn Fn() -> Box<dyn Iterator<Item = Line<'a>> + 'a>,
    screen: &mut Screen<'_>,
) -> Result<(), Failure> {
    let is_csv = screen.format == Format::Csv;
    let title = |it: &&str| {
        if is_csv { (*it).to_owned() } else { it.trim_end_matches("_id").to_uppercase() }
    };
    let titles = screen.header.then(|| Vec::from_iter(header.iter().map(title).map(Cow::from)));
    let mut widths = vec![0; header.len()];
    for line in titles.clone().into_iter().chain(lines()).take_while(|_| !is_csv) {
        widths.iter_mut().zip(line).for_each(|(width, it)| *width = it.chars().count().max(*width));
    }
    let draw = |mut all: String, line: Line<'_>| {
        let start = all.len();
        for ((cell, width), name) in line.iter().zip(&widths).zip(header) {
            let cell = if cell.contains('\n') { &cell.replace('\n', "\\n").into() } else { cell };
            let padding = width.saturating_sub(cell.chars().count());
            let before = if *name == "step" { padding } else { 0 };
            all.extend(repeat_n(' ', before));
            all.push_str(cell);
            all.extend(repeat_n(' ', padding - before + 2));
        }
        all.truncate(start + all[start..].trim_end().len());
        all + "\n"
    };
    let mut rest = titles.into_iter().chain(lines()).peekable();
    while rest.peek().is_some() {
        let chunk = rest.by_ref().take(CHUNK);
        screen.print(&if is_csv {
            csv::from_rows(chunk)
        } else {
            chunk.fold(String::new(), draw)
        })?;
    }
    Ok(())
}

fn lines<'a>(
    task: &'a TaskCurves,
    curve: &'a Curve,
    view: &'a View,
    has_attempts: bool,
) -> impl Iterator<Item = Line<'a>> + 'a {
    let line = move |point: &Point, at: Option<usize>| {
        let mut line = vec![
            Cow::from(&task.task_id),
            Cow::from(&curve.name),
            Cow::from(&curve.axis),
            text(point.step).into(),
            text(point.value).into(),
        ];
        let smoothed = curve.smoothed.as_ref().zip(at).map(|(all, at)| text(all[at]));
        line.extend(view.smooth.map(|_| smoothed.unwrap_or_default().into()));
        if has_attempts {
            line.extend([
                task.attempts.get(point.origin as usize).map(Cow::from).unwrap_or_default(),
                at.is_none().to_string().into(),
            ]);
        }
        line
    };
    let abandoned =
        curve.abandoned.iter().filter(move |_| has_attempts).map(move |it| line(it, None));
    curve.points.iter().enumerate().map(move |(at, it)| line(it, Some(at))).chain(abandoned)
}

fn warn(tasks: &[TaskCurves], view: &View, shows_abandoned: bool, screen: &mut Screen<'_>) {
    let errors =
        Vec::from_iter(tasks.iter().filter_map(|it| Some((&it.task_id, it.error.as_ref()?))));
    screen.warn(errors.iter().take(MAX_WARNINGS).map(|(task, it)| format!("task {task}: {it}")));
    if errors.len() > MAX_WARNINGS {
        screen.warn([format!(
            "{} have incomplete curves; -o json lists them",
            counted(errors.len(), "task")
        )]);
    }
    let curves = || tasks.iter().flat_map(|it| &it.curves);
    if curves().any(|it| it.thinned) {
        let way = if view.all_points {
            "`drigs cp` fetches the log itself"
        } else {
            "--key NAME --all-points reads all"
        };
        screen.note(format!(
            "long curves are thinned; they keep their first, last, lowest and highest values; {way}"
        ));
    }
    if !shows_abandoned && curves().any(|it| !it.abandoned.is_empty()) {
        screen.note("points that a rollback has abandoned are left out; --attempts shows them");
    }
    if let Some((axis, other)) =
        view.axis.as_ref().and_then(|axis| Some((axis, curves().find(|it| it.axis != *axis)?)))
    {
        screen.note(format!(
            "curves without the step `{axis}` keep their own; the curve `{}` has: {}",
            other.name,
            other.axes().join(", ")
        ));
    }
}
