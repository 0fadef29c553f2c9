//! Groups tasks by their settings, with the mean and the spread over all else, such as seeds.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;

use super::compare::{
    self, MAX_WARNINGS, Mode, Row, View, choices, invalid, order, private_notice,
};
use super::curve::Shortest;
use super::{Curve, MAX_POINTS, number};
use crate::api::{Api, ApiError};
use drigs_core::model::{Collect as _, Sort as _, TaskId};

/// Groups by job, unless the tasks have a value of this name.
const JOB: &str = "job";

#[derive(Clone, Debug, Serialize)]
pub struct Group {
    pub parameters: BTreeMap<String, Option<String>>,
    pub tasks: Vec<String>,
    /// The statistics of the last values.
    pub values: BTreeMap<String, Statistics>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub best: Option<Statistics>,
    #[serde(skip)]
    ids: Vec<TaskId>,
}

/// Describes the finite numbers of a group's tasks.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Statistics {
    pub count: usize,
    pub mean: f64,
    /// The sample standard deviation.
    pub std: Option<f64>,
    pub min: f64,
    pub max: f64,
}

/// The statistics of a group's curves at each step.
#[derive(Clone, Debug, Default, Serialize)]
pub struct MeanCurve {
    pub parameters: BTreeMap<String, Option<String>>,
    pub tasks: Vec<String>,
    pub axis: String,
    pub steps: Shortest,
    pub mean: Shortest,
    pub std: Shortest,
    pub count: Vec<usize>,
    /// Whether each step stands for the range since the previous one.
    pub thinned: bool,
}

impl Statistics {
    pub fn of(numbers: impl Iterator<Item = f64>) -> Option<Statistics> {
        let all = Vec::from_iter(numbers.filter(|it| it.is_finite()));
        let (count, min) = (all.len(), all.iter().copied().reduce(f64::min)?);
        let max = all.iter().copied().fold(min, f64::max);
        let mean = (all.iter().sum::<f64>() / count as f64).clamp(min, max);
        let squares: f64 = all.iter().map(|it| (it - mean).powi(2)).sum();
        Some(Statistics {
            count,
            mean,
            std: (count > 1).then(|| (squares / (count - 1) as f64).sqrt()),
            min,
            max,
        })
    }
}

/// Returns the groups of `rows` that agree in the parameters or results `names`. They are sorted by their mean best value for `mode`,
/// and else by those settings.
///
/// # Errors
/// No task has one of the names.
pub fn group(rows: &[Row], names: &[String], mode: Option<Mode>) -> Result<Vec<Group>, ApiError> {
    let is_known = |name: &str| rows.iter().any(|it| it.value(name).is_some());
    if let Some(name) = names.iter().find(|it| *it != JOB && !is_known(it)) {
        let known = rows.iter().flat_map(|it| {
            it.task.parameters.keys().chain(it.task.results.iter().flat_map(|it| it.values.keys()))
        });
        return Err(invalid(format!(
            "no task has a parameter or result `{name}`; {}",
            choices(known.into_set().into_iter(), rows)
        )));
    }
    let has_own_job = is_known(JOB);
    let setting = |row: &Row, name: &String| match name == JOB && !has_own_job {
        true => Some(row.id.job.to_string()),
        false => row.value(name).cloned(),
    };
    let mut members = BTreeMap::<Vec<Option<String>>, Vec<&Row>>::new();
    rows.iter().for_each(|row| {
        members.entry(names.iter().map(|it| setting(row, it)).collect()).or_default().push(row)
    });
    let mut members = Vec::from_iter(members);
    members.order_by(|(a, _), (b, _)| {
        a.iter().zip(b).fold(std::cmp::Ordering::Equal, |so_far, (a, b)| {
            so_far.then(order(a.as_deref(), b.as_deref(), false))
        })
    });
    let mut groups = Vec::from_iter(members.into_iter().map(|(settings, mut rows)| {
        rows.order_by_key(|it| it.id);
        let mut numbers = BTreeMap::<&String, Vec<f64>>::new();
        for (name, text) in rows.iter().flat_map(|it| &it.task.results).flat_map(|it| &it.values) {
            numbers.entry(name).or_default().extend(number(text).and_then(|it| it.as_f64()));
        }
        let values = numbers.into_iter().filter(|it| !names.contains(it.0));
        Group {
            parameters: names.iter().cloned().zip(settings).into_map(),
            tasks: rows.iter().map(|it| it.task.task_id.clone()).collect(),
            values: values
                .filter_map(|(name, it)| Some((name.clone(), Statistics::of(it.into_iter())?)))
                .into_map(),
            best: Statistics::of(rows.iter().filter_map(|it| it.best.as_ref()?.value)),
            ids: rows
                .iter()
                .filter(|it| private_notice(&it.task).is_none())
                .map(|it| it.id)
                .collect(),
        }
    }));
    if let Some(mode) = mode {
        sort(&mut groups, &|it| it.best, mode == Mode::Max);
    }
    Ok(groups)
}

/// Sorts by a mean. Groups without it come last.
pub fn sort(groups: &mut [Group], get: &dyn Fn(&Group) -> Option<Statistics>, reverse: bool) {
    let mean = |group: &Group| get(group).map(|it| super::text(it.mean));
    groups.order_by(|a, b| order(mean(a).as_deref(), mean(b).as_deref(), reverse));
}

/// Returns a curve for each group and axis, and warnings about what they lack.
///
/// # Errors
/// A call fails, or the key of `view` is ambiguous.
pub async fn mean_curves(
    api: &dyn Api,
    groups: &[Group],
    view: &View,
) -> Result<(Vec<MeanCurve>, Vec<String>), ApiError> {
    let (key, mut found, mut warnings) =
        (view.key.as_deref().unwrap_or_default(), Vec::new(), Vec::new());
    for group in groups {
        let mut by_axis = BTreeMap::<String, Vec<(String, Curve)>>::new();
        let mut tasks = compare::curves(api, &group.ids, view).boxed();
        while let Some(task) = tasks.try_next().await? {
            let curves = compare::only(&task, key)?;
            let problem = task
                .error
                .clone()
                .or_else(|| curves.is_empty().then(|| format!("it has no curve `{key}`")));
            warnings.extend(problem.map(|it| format!("task {}: {it}", task.task_id)));
            for curve in curves {
                by_axis
                    .entry(curve.axis.clone())
                    .or_default()
                    .push((task.task_id.clone(), curve.clone()));
            }
        }
        for (axis, members) in by_axis {
            let (tasks, curves): (_, Vec<_>) = members.into_iter().unzip();
            found.push(MeanCurve {
                parameters: group.parameters.clone(),
                tasks,
                axis,
                ..mean(&curves)
            });
        }
    }
    if warnings.len() > MAX_WARNINGS {
        let more = warnings.split_off(MAX_WARNINGS).len();
        warnings.push(format!("the curves of {more} more tasks are missing or incomplete"));
    }
    Ok((found, warnings))
}

/// Each task counts once at a step, with the mean of its values there. Thinned curves have kept different steps, so equal ranges then
/// take the place of steps, each under its highest step.
pub(super) fn mean(curves: &[Curve]) -> MeanCurve {
    let mut steps = Vec::from_iter(curves.iter().flat_map(|it| &it.points).map(|it| it.step));
    steps.order_by(f64::total_cmp);
    steps.dedup();
    let all_steps = steps.len();
    let fewest = curves.iter().filter(|it| it.thinned).map(|it| (it.points.len() / 4).max(1)).min();
    if let (Some(count), [first, .., last]) =
        (fewest.or((steps.len() > MAX_POINTS).then_some(MAX_POINTS)), &steps[..])
    {
        let range =
            |step: &f64| (((step - first) / (last - first) * count as f64) as usize).min(count - 1);
        steps = steps
            .chunk_by(|a, b| range(a) == range(b))
            .filter_map(|it| it.last().copied())
            .collect();
        // A range in which a curve has kept no point joins the next.
        let mut start = f64::NEG_INFINITY;
        steps.retain(|end| {
            let is_whole = curves.iter().filter(|it| it.thinned).all(|curve| {
                let next = curve.points.partition_point(|it| it.step <= start);
                next == 0 || curve.points.get(next).is_none_or(|it| it.step <= *end)
            });
            start = if is_whole { *end } else { start };
            is_whole
        });
    }
    let mut means = vec![Vec::new(); steps.len()];
    for curve in curves {
        let mut sums = BTreeMap::<usize, (f64, f64)>::new();
        for (at, point) in curve.points.iter().enumerate().filter(|it| it.1.count > 0) {
            let (sum, count) =
                sums.entry(steps.partition_point(|it| *it < point.step)).or_default();
            *sum += curve.smoothed.as_ref().map_or(point.sum, |it| it[at] * f64::from(point.count));
            *count += f64::from(point.count);
        }
        sums.into_iter().for_each(|(at, (sum, count))| means[at].push(sum / count));
    }
    let all = Vec::from_iter(means.into_iter().map(|it| Statistics::of(it.into_iter())));
    let list = |get: fn(Statistics) -> Option<f64>| {
        Shortest(all.iter().map(|it| it.and_then(get).unwrap_or(f64::NAN)).collect())
    };
    MeanCurve {
        thinned: fewest.is_some() || steps.len() < all_steps,
        steps: Shortest(steps),
        mean: list(|it| Some(it.mean)),
        std: list(|it| it.std),
        count: all.iter().map(|it| it.map_or(0, |it| it.count)).collect(),
        ..MeanCurve::default()
    }
}
