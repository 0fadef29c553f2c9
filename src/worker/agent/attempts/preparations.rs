//! Decides when this worker runs its [preparations](AttemptId::is_preparation).

use std::collections::BTreeMap;

use super::reconcile::{Action, Capacity, Local, reconcile};
use crate::agent::staging::needs_staging;
use drigs_core::model::{Assignment, AttemptId, JobSpec};

/// Returns the actions for the preparations `wanted` and `local`, which run one at a time and never delay the `attempts`.
pub fn plan(
    wanted: &[Assignment],
    local: &BTreeMap<AttemptId, Local>,
    attempts: &[Assignment],
    capacity: Capacity,
) -> Vec<Action> {
    let mut actions = reconcile(wanted, local, capacity);
    actions.retain(|it| !matches!(it, Action::Start(_)));
    let is_too_late = |it: &Assignment| {
        needs_staging(&it.spec)
            && attempts.iter().any(|other| other.attempt.task.job == it.attempt.task.job)
    };
    if local.values().all(|it| *it == Local::Ended) {
        let next = wanted.iter().find(|it| !local.contains_key(&it.attempt) && !is_too_late(it));
        actions.extend(next.map(|it| Action::Start(it.attempt)));
    }
    actions
}

/// Whether a preparation has work left after its downloads.
pub fn needs_programs(spec: &JobSpec) -> bool {
    let mut datasets = spec.project().datasets.iter().flat_map(|it| &it.resolved);
    spec.uses_container()
        || spec.project().environment.is_some()
        || datasets.any(|it| it.tree().is_none())
}
