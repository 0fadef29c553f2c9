//! `drigs results --sort-min` and `--sort-max`: finds each task's best value of one curve.

use std::collections::BTreeSet;

use serde::Serialize;

use super::columns::{choices, private_notice};
use super::curves::{MAX_WARNINGS, batches};
use crate::{Failure, Screen, Session};
use drigs_client::api::TaskView;
use drigs_client::api::results::TaskCurves;
use drigs_core::model::{TaskId, counted};

/// The curve by which tasks are ranked.
pub struct Goal {
    pub name: String,
    pub mode: Mode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    Min,
    Max,
}

/// One task's best value.
#[derive(Serialize)]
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

impl Mode {
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Min => "min",
            Mode::Max => "max",
        }
    }
}

impl Goal {
    /// Returns the best value of each of `tasks`, whose IDs are `ids`, and warns about those that may be wrong.
    pub async fn fetch(
        &self,
        ids: &[TaskId],
        tasks: &[TaskView],
        session: &mut Session<'_>,
    ) -> Result<Vec<Best>, Failure> {
        let (mut all, mut names) = (Vec::new(), BTreeSet::new());
        let mut rest = tasks.iter();
        for mut filter in batches(ids, Some(&self.name)) {
            let batch = Vec::from_iter(rest.by_ref().take(filter.tasks.len()));
            let readable = batch.iter().filter(|it| it.attempt > 0 && private_notice(it).is_none());
            filter.tasks = readable.map(|it| it.index).collect();
            let found = if filter.tasks.is_empty() {
                Vec::new()
            } else {
                session.api.curves(filter).await?
            };
            let results = batch.iter().flat_map(|it| &it.results).flat_map(|it| it.values.keys());
            names.extend(
                found.iter().flat_map(|it| &it.curves).map(|it| &it.name).chain(results).cloned(),
            );
            all.extend(
                batch.iter().map(|task| {
                    self.best(task, found.iter().find(|it| it.task_id == task.task_id))
                }),
            );
        }
        self.warn(tasks, &all, &mut session.screen);
        if names.contains(&self.name) {
            return Ok(all);
        }
        Err(Failure::usage(format!(
            "--sort-{}: no task has a curve or result `{}`; {}",
            self.mode.as_str(),
            self.name,
            choices(names.iter(), tasks)
        )))
    }

    fn best(&self, task: &TaskView, found: Option<&TaskCurves>) -> Best {
        let error = found.and_then(|it| it.error.as_ref()).or(private_notice(task)).cloned();
        // A name can have one curve for each axis.
        let curves = found.iter().flat_map(|it| &it.curves).filter(|it| it.name == self.name);
        let points = Vec::from_iter(curves.flat_map(|it| &it.values).copied());
        let last = task.results.as_ref().and_then(|it| it.values.get(&self.name)?.parse().ok());
        let last = last.filter(|_| points.is_empty() && error.is_none());
        let finite = points.into_iter().chain(last).filter(|it: &f64| it.is_finite());
        let value = finite.reduce(match self.mode {
            Mode::Min => f64::min,
            Mode::Max => f64::max,
        });
        Best { name: self.name.clone(), mode: self.mode, value, is_last: last.is_some(), error }
    }

    fn warn(&self, tasks: &[TaskView], all: &[Best], screen: &mut Screen<'_>) {
        let readable = tasks.iter().zip(all).filter(|(task, _)| private_notice(task).is_none());
        let errors = Vec::from_iter(
            readable.clone().filter_map(|(task, it)| Some((&task.task_id, it.error.as_ref()?))),
        );
        screen.warn(
            errors
                .iter()
                .take(MAX_WARNINGS)
                .map(|(task, it)| format!("the rank of task {task} may be wrong: {it}")),
        );
        if errors.len() > MAX_WARNINGS {
            screen.warn([format!(
                "the ranks of {} may be wrong; -o json lists them",
                counted(errors.len(), "task")
            )]);
        }
        let without_curve = Vec::from_iter(
            readable.filter(|(_, it)| it.is_last).map(|(task, _)| task.task_id.as_str()),
        );
        if !without_curve.is_empty() {
            screen.warn([format!(
                "the last value counts for {} without a curve `{}`: {}{}",
                counted(without_curve.len(), "task"),
                self.name,
                without_curve[..without_curve.len().min(MAX_WARNINGS)].join(", "),
                if without_curve.len() > MAX_WARNINGS { ", …" } else { "" }
            )]);
        }
    }
}
