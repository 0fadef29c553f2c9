//! `drigs results --group-by`: prints the mean and the standard deviation of each group of tasks.

use super::columns::{Column, Key, usage};
use super::curves;
use crate::{Failure, Format, Screen, Session};
use drigs_client::api::results::compare::{Mode, Row, View};
use drigs_client::api::results::groups::{self, Group, MeanCurve, Statistics};
use drigs_client::api::results::text;

pub struct Order<'a> {
    pub mode: Option<Mode>,
    pub column: Option<&'a Column<'a>>,
    pub reverse: bool,
}

const FLAG: &str = "--group-by";

/// `best` is the header of the best values.
pub fn results(
    rows: &[Row],
    names: &[String],
    (columns, best): (&[&Column<'_>], Option<&str>),
    order: Order<'_>,
    screen: &mut Screen<'_>,
) -> Result<(), Failure> {
    let mut all = groups::group(rows, names, order.mode).map_err(|it| usage(FLAG, it))?;
    match order.column.map(|it| it.key) {
        Some(Key::Result(name)) if !names.iter().any(|it| it == name) => {
            groups::sort(&mut all, &|it| it.values.get(name).copied(), order.reverse);
        }
        Some(Key::Result(name) | Key::Parameter(name)) => {
            let value = |group: &Group| group.parameters.get(name).cloned().flatten();
            all.sort_by(|a, b| {
                drigs_client::api::results::compare::order(
                    value(a).as_deref(),
                    value(b).as_deref(),
                    order.reverse,
                )
            });
        }
        None => {}
    }
    let is_shown = |name: &str| columns.iter().any(|it| it.key == Key::Result(name));
    all.iter_mut().for_each(|it| it.values.retain(|name, _| is_shown(name)));
    if matches!(screen.format, Format::Json | Format::Yaml) {
        return screen.report(&all);
    }
    let results = Vec::from_iter(columns.iter().filter_map(|column| match column.key {
        Key::Result(name) if all.iter().any(|it| it.values.contains_key(name)) => {
            Some((&column.header, name))
        }
        Key::Result(_) | Key::Parameter(_) => None,
    }));
    let is_csv = screen.format == Format::Csv;
    let titles = best.into_iter().chain(results.iter().map(|it| it.0.as_str()));
    let titles = titles.flat_map(|it| {
        if is_csv {
            Vec::from(["mean", "std", "count"].map(|part| format!("{it}.{part}")))
        } else {
            vec![it.to_owned()]
        }
    });
    let header = Vec::from_iter(names.iter().cloned().chain([String::from("tasks")]).chain(titles));
    let line = |group: &Group| {
        let numbers = best
            .map(|_| group.best)
            .into_iter()
            .chain(results.iter().map(|it| group.values.get(it.1).copied()));
        let numbers = numbers.flat_map(|it| cells(it, group.tasks.len(), is_csv));
        settings(&group.parameters, names)
            .chain([group.tasks.len().to_string()])
            .chain(numbers)
            .collect()
    };
    let lines: Vec<Vec<String>> = all.iter().map(line).collect();
    if is_csv {
        return screen.print(&crate::screen::csv::from_rows(
            screen.header.then_some(header).into_iter().chain(lines),
        ));
    }
    let table = header.iter().enumerate().fold(crate::Table::new(&lines), |table, (at, name)| {
        table.named_column(&name.replace('\n', "\\n"), |line| line[at].replace('\n', "\\n").into())
    });
    screen.print(&table.draw(screen))
}

pub async fn curves(
    rows: &[Row],
    names: &[String],
    view: &View,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    if view.key.is_none() {
        return Err(Failure::usage("--group-by with --curves needs --key, which names the curve"));
    }
    let all = groups::group(rows, names, None).map_err(|it| usage(FLAG, it))?;
    let (found, warnings) =
        groups::mean_curves(session.api, &all, view).await.map_err(|it| usage("--key", it))?;
    let screen = &mut session.screen;
    screen.warn(warnings);
    if found.iter().any(|it| it.thinned) {
        screen.note(
            "the curves are long, so each line has the mean of the steps since the line before",
        );
    }
    if matches!(screen.format, Format::Json | Format::Yaml) {
        return screen.report(&found);
    }
    let header = Vec::from_iter(
        names.iter().map(String::as_str).chain(["axis", "step", "mean", "std", "count"]),
    );
    let line = |it: &MeanCurve, at: usize| {
        let numbers = [&it.steps, &it.mean, &it.std]
            .map(|all| Some(all.0[at]).filter(|it| it.is_finite()).map(text).unwrap_or_default());
        settings(&it.parameters, names)
            .chain([it.axis.clone()])
            .chain(numbers)
            .chain([it.count[at].to_string()])
            .map(Into::into)
            .collect()
    };
    curves::print(
        &header,
        &|| Box::new(found.iter().flat_map(|it| (0..it.count.len()).map(move |at| line(it, at)))),
        screen,
    )
}

fn settings<'a>(
    parameters: &'a std::collections::BTreeMap<String, Option<String>>,
    names: &'a [String],
) -> impl Iterator<Item = String> + 'a {
    names.iter().map(|it| parameters[it].clone().unwrap_or_default())
}

/// A table rounds to six digits, and says so if not all `tasks` have a number.
fn cells(numbers: Option<Statistics>, tasks: usize, is_csv: bool) -> Vec<String> {
    let rounded = |it: f64| text(format!("{it:.5e}").parse().unwrap_or(it));
    match (numbers, is_csv) {
        (None, true) => vec![String::new(), String::new(), String::from("0")],
        (Some(it), true) => {
            vec![text(it.mean), it.std.map(text).unwrap_or_default(), it.count.to_string()]
        }
        (None, false) => vec![String::from("-")],
        (Some(it), false) => {
            let spread = it.std.map(|it| format!(" ± {}", rounded(it))).unwrap_or_default();
            let part = if it.count < tasks {
                format!(" ({} of {tasks})", it.count)
            } else {
                String::new()
            };
            vec![format!("{}{spread}{part}", rounded(it.mean))]
        }
    }
}
