//! Fetches the tasks of jobs with their curves, and ranks them.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;

use super::{Curve, CurveFilter, PRIVATE, TaskCurves, select, text};
use crate::api::{
    Api, ApiError, Consistency, ErrorKind, MAX_PAGE_SIZE, TargetRef, TaskFilter, TaskView,
};
use drigs_core::model::{Collect as _, TaskId, counted};

/// Maximum number of tasks that are named in warnings.
pub const MAX_WARNINGS: usize = 5;
/// Maximum number of names that an error lists.
const MAX_CHOICES: usize = 20;
/// The curves of this many tasks fit in one message.
const BATCH: usize = 8;
const CONCURRENCY: usize = 4;

#[derive(Clone, Debug)]
pub struct Row {
    pub id: TaskId,
    pub task: TaskView,
    pub best: Option<Best>,
}

/// The curve by which tasks are ranked.
#[derive(Clone, Debug)]
pub struct Goal {
    pub name: String,
    pub mode: Mode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    #[display("min")]
    Min,
    #[display("max")]
    Max,
}

/// One task's best value.
#[derive(Clone, Debug, Serialize)]
pub struct Best {
    name: String,
    mode: Mode,
    /// `None` if the task has no finite value.
    pub value: Option<f64>,
    /// Whether `value` is only the task's last result, because the task has no such curve.
    is_last: bool,
    /// Why points of the curve may be missing.
    error: Option<String>,
}

/// What is asked of each curve.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub key: Option<String>,
    /// See [`Curve::use_axis`].
    pub axis: Option<String>,
    /// See [`Curve::smooth`].
    pub smooth: Option<f64>,
    /// See [`CurveFilter::all_points`].
    pub all_points: bool,
}

/// Returns the tasks of `targets`, each once.
///
/// # Errors
/// A call fails, a task does not exist, or there are more than `limit`.
pub async fn rows(
    api: &dyn Api,
    targets: &[TargetRef],
    consistency: Consistency,
    limit: usize,
) -> Result<Vec<Row>, ApiError> {
    let (mut rows, mut seen) = (Vec::new(), BTreeSet::new());
    for (job, index) in targets.iter().map(|it| (it.job(), it.index())) {
        let mut filter =
            TaskFilter { job, index, states: vec![], limit: MAX_PAGE_SIZE, after: None };
        loop {
            let page = api.tasks(filter.clone(), consistency).await?;
            let found = page.tasks.into_iter().map(|task| Row {
                id: TaskId { job, index: task.index },
                task,
                best: None,
            });
            rows.extend(found.filter(|it| seen.insert(it.id)));
            if rows.len() > limit {
                return Err(invalid(format!(
                    "with job {job}, there are more than {limit} tasks; read them in pages from GET /v1/jobs/{job}/tasks"
                )));
            }
            filter.after = page.next;
            if filter.after.is_none() {
                break;
            }
        }
        if let Some(index) = index.filter(|it| !seen.contains(&TaskId { job, index: *it })) {
            return Err(ApiError::new(
                ErrorKind::NotFound,
                format!("job {job} has no task {index}"),
            ));
        }
    }
    Ok(rows)
}

/// Streams the curves of `tasks`, in their order.
pub fn curves<'a>(
    api: &'a dyn Api,
    tasks: &[TaskId],
    view: &'a View,
) -> impl Stream<Item = Result<TaskCurves, ApiError>> + Send + use<'a> {
    let size = if view.all_points { 1 } else { BATCH };
    let batches = tasks.chunk_by(|a, b| a.job == b.job).flat_map(|it| it.chunks(size));
    let filters = Vec::from_iter(batches.map(|batch| CurveFilter {
        job: batch[0].job,
        tasks: batch.iter().map(|it| it.index).collect(),
        key: view.key.clone(),
        all_points: view.all_points,
    }));
    let prepare = |mut task: TaskCurves| {
        for curve in task.curves.iter_mut().filter(|it| !it.points.is_empty()) {
            view.axis.iter().for_each(|it| curve.use_axis(it));
            view.smooth.iter().for_each(|it| curve.smooth(*it));
        }
        Ok(task)
    };
    let answers = stream::iter(filters).map(|it| api.curves(it)).buffered(CONCURRENCY);
    answers.map_ok(move |all| stream::iter(all.into_iter().map(prepare))).try_flatten()
}

/// Returns the curves of `key`: one for each axis.
///
/// # Errors
/// The task has that tag in several directories.
pub fn only<'a>(task: &'a TaskCurves, key: &str) -> Result<Vec<&'a Curve>, ApiError> {
    let is_meant = select(&task.curves, key);
    let found = Vec::from_iter(task.curves.iter().filter(|it| is_meant(it)));
    let names = found.iter().map(|it| &it.name).into_set();
    if names.len() > 1 {
        let (id, hint) = (&task.task_id, choices(names.into_iter(), &[]));
        return Err(invalid(format!("task {id} has `{key}` in several directories; {hint}")));
    }
    Ok(found)
}

/// Gives the tasks whose last values lack `key` the last value of that curve.
///
/// # Errors
/// See [`only`].
pub async fn complete(api: &dyn Api, rows: &mut [Row], key: &str) -> Result<(), ApiError> {
    let lacks = |it: &Row| it.task.results.is_some() && it.value(key).is_none();
    let found = with_curves(api, rows, key, &lacks, &|_, curves| {
        Ok(only(curves, key)?.iter().find_map(|it| Some(text(it.points.last()?.value))))
    })
    .await?;
    for (at, value) in found {
        rows[at]
            .task
            .results
            .get_or_insert_default()
            .values
            .extend(value.map(|it| (key.to_owned(), it)));
    }
    Ok(())
}

impl Goal {
    /// Finds each task's best value, and sorts by it. Returns warnings about the values that may be wrong.
    ///
    /// # Errors
    /// A call fails, or the name is unknown or ambiguous.
    pub async fn rank(&self, api: &dyn Api, rows: &mut [Row]) -> Result<Vec<String>, ApiError> {
        let names = parking_lot::Mutex::new(BTreeSet::new());
        let mut found =
            with_curves(api, rows, &self.name, &|it| it.task.attempt > 0, &|row, curves| {
                let meant = only(curves, &self.name)?;
                let all = curves.curves.iter().map(|it| it.name.clone());
                names.lock().extend(all.chain(meant.first().map(|_| self.name.clone())));
                Ok(self.best(&row.task, &meant, curves.error.as_ref()))
            })
            .await?;
        let mut names = names.into_inner();
        for (at, row) in rows.iter_mut().enumerate() {
            row.best = Some(found.remove(&at).unwrap_or_else(|| self.best(&row.task, &[], None)));
            names.extend(row.task.results.iter().flat_map(|it| it.values.keys().cloned()));
        }
        if !names.contains(&self.name) {
            return Err(invalid(format!(
                "no task has a curve or result `{}`; {}",
                self.name,
                choices(names.iter(), rows)
            )));
        }
        let warnings = self.warnings(rows);
        let text = |row: &Row| row.best.as_ref().and_then(|it| it.value).map(text);
        rows.sort_by(|a, b| order(text(a).as_deref(), text(b).as_deref(), self.mode == Mode::Max));
        Ok(warnings)
    }

    fn best(&self, task: &TaskView, curves: &[&Curve], error: Option<&String>) -> Best {
        let mut error = error.or(private_notice(task)).cloned();
        let last = task.results.as_ref().and_then(|it| it.values.get(&self.name)?.parse().ok());
        let last = last.filter(|_| curves.is_empty() && error.is_none());
        let better = if self.mode == Mode::Min { f64::min } else { f64::max };
        let values = curves.iter().flat_map(|it| &it.points).map(|it| it.value);
        let value = values.chain(last).filter(|it: &f64| it.is_finite()).reduce(better);
        // The range in which a rollback begins may have kept an abandoned extreme in place of one that counts.
        let mut edges =
            curves.iter().filter(|it| it.thinned).flat_map(|it| it.abandoned.iter().take(3));
        if edges.any(|it| it.count > 1 && value.is_some_and(|best| better(best, it.value) != best))
        {
            error.get_or_insert_with(|| String::from("its curve was thinned before a rollback; --curves --all-points has every value"));
        }
        Best { name: self.name.clone(), mode: self.mode, value, is_last: last.is_some(), error }
    }

    fn warnings(&self, rows: &[Row]) -> Vec<String> {
        let readable = rows.iter().filter(|it| private_notice(&it.task).is_none());
        let readable =
            readable.filter_map(|it| Some((it.task.task_id.as_str(), it.best.as_ref()?)));
        let errors = Vec::from_iter(
            readable.clone().filter_map(|(task, it)| Some((task, it.error.as_ref()?))),
        );
        let named = errors.iter().take(MAX_WARNINGS);
        let mut all = Vec::from_iter(
            named.map(|(task, it)| format!("the rank of task {task} may be wrong: {it}")),
        );
        if errors.len() > MAX_WARNINGS {
            all.push(format!(
                "the ranks of {} may be wrong; -o json lists them",
                counted(errors.len(), "task")
            ));
        }
        let without_curve = Vec::from_iter(readable.filter(|(_, it)| it.is_last).map(|it| it.0));
        if !without_curve.is_empty() {
            all.push(format!(
                "the last value counts for {} without a curve `{}`: {}{}",
                counted(without_curve.len(), "task"),
                self.name,
                without_curve[..without_curve.len().min(MAX_WARNINGS)].join(", "),
                if without_curve.len() > MAX_WARNINGS { ", …" } else { "" }
            ));
        }
        all
    }
}

impl Row {
    /// Returns the parameter `name`, or else that result.
    pub fn value(&self, name: &str) -> Option<&String> {
        self.task.parameters.get(name).or_else(|| self.task.results.as_ref()?.values.get(name))
    }
}

/// Returns what `read` makes of the curves of each readable row that `is_wanted`, by the row's index.
async fn with_curves<T: Send>(
    api: &dyn Api,
    rows: &[Row],
    key: &str,
    is_wanted: &(dyn Fn(&Row) -> bool + Sync),
    read: &(dyn Fn(&Row, &TaskCurves) -> Result<T, ApiError> + Sync),
) -> Result<BTreeMap<usize, T>, ApiError> {
    let wanted = Vec::from_iter(
        (0..rows.len())
            .filter(|it| is_wanted(&rows[*it]) && private_notice(&rows[*it].task).is_none()),
    );
    let (ids, view) = (
        Vec::from_iter(wanted.iter().map(|it| rows[*it].id)),
        View { key: Some(key.to_owned()), ..View::default() },
    );
    let (mut all, mut found) = (curves(api, &ids, &view).boxed(), BTreeMap::new());
    for at in wanted {
        let Some(curves) = all.try_next().await? else { break };
        found.insert(at, read(&rows[at], &curves)?);
    }
    Ok(found)
}

/// Orders finite numbers first, then other text, and then missing values, in either direction.
pub fn order(a: Option<&str>, b: Option<&str>, reverse: bool) -> Ordering {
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

/// Returns the remedy for a name that is none of `names`.
pub fn choices<'a>(names: impl Iterator<Item = &'a String>, rows: &[Row]) -> String {
    let known = Vec::from_iter(names.take(MAX_CHOICES).map(String::as_str));
    match known.is_empty() {
        true if rows.iter().any(|it| private_notice(&it.task).is_some()) => PRIVATE.to_owned(),
        true => "there are none yet".to_owned(),
        false => format!("choose one of: {}", known.join(", ")),
    }
}

/// Returns the reason why the caller may not read the task's results.
pub fn private_notice(task: &TaskView) -> Option<&String> {
    task.results.as_ref()?.error.as_ref().filter(|it| it.starts_with(PRIVATE))
}

pub(super) fn invalid(message: String) -> ApiError {
    ApiError::new(ErrorKind::Invalid, message)
}
