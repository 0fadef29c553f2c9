//! The columns of parameters and results in `drigs results`.

use crate::Failure;
use drigs_client::api::TaskView;
use drigs_client::api::results::compare::{Row, choices};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::Collect as _;

/// The names of the other columns in CSV.
pub const FIXED: [&str; 3] = ["task_id", "status", "seconds"];

pub struct Column<'a> {
    /// The key's name, with a prefix if another column has the same.
    pub header: String,
    pub key: Key<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key<'a> {
    Parameter(&'a str),
    Result(&'a str),
}

/// Returns a column for each parameter of `tasks`, and then for each result.
pub fn all(rows: &[Row]) -> Vec<Column<'_>> {
    let keys = Vec::from_iter(rows.iter().flat_map(|it| Key::all_of(&it.task)).into_set());
    keys.iter().map(|key| Column { header: key.header(&keys), key: *key }).collect()
}

/// Returns the column that `flag` names.
pub fn find<'a>(
    columns: &'a [Column<'a>],
    flag: &str,
    name: &str,
    rows: &[Row],
) -> Result<&'a Column<'a>, Failure> {
    columns.iter().find(|it| it.header == name).ok_or_else(|| {
        let hint = choices(columns.iter().map(|it| &it.header), rows);
        Failure::usage(format!("{flag}: no task has a result or parameter `{name}`; {hint}"))
    })
}

/// Returns `task` with only the parameters and results of `columns`.
pub fn select(task: &TaskView, columns: &[&Column<'_>]) -> TaskView {
    let mut task = task.clone();
    task.parameters.retain(|name, _| columns.iter().any(|it| it.key == Key::Parameter(name)));
    if let Some(results) = &mut task.results {
        results.values.retain(|name, _| columns.iter().any(|it| it.key == Key::Result(name)));
    }
    task
}

impl<'a> Key<'a> {
    pub fn value(self, task: &TaskView) -> Option<&str> {
        let value = match self {
            Key::Parameter(name) => task.parameters.get(name),
            Key::Result(name) => task.results.as_ref()?.values.get(name),
        };
        value.map(String::as_str)
    }

    fn all_of(task: &'a TaskView) -> impl Iterator<Item = Key<'a>> {
        let results = task.results.iter().flat_map(|it| it.values.keys());
        task.parameters.keys().map(|it| Key::Parameter(it)).chain(results.map(|it| Key::Result(it)))
    }

    /// `all` is sorted.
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
}

/// Blames `flag` for a name that is unknown or ambiguous.
pub fn usage(flag: &str, error: ApiError) -> Failure {
    match error.kind {
        ErrorKind::Invalid => Failure::usage(format!("{flag}: {}", error.message)),
        _ => error.into(),
    }
}
