//! The latest results of running attempts. They come from the workers' reports, and are only in the leader's memory.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use drigs_core::model::{Attempt, AttemptId, Part, Results, TaskId, WorkerId};
use drigs_core::state::State;

/// To avoid deadlock, it is locked only after the cluster state.
#[derive(Debug, Default)]
pub struct LiveResults(Mutex<BTreeMap<WorkerId, BTreeMap<AttemptId, Results>>>);

impl LiveResults {
    /// Records the results that `worker` reported, and drops those of attempts that do not run on it.
    pub fn record(&self, state: &State, worker: WorkerId, reported: &[(AttemptId, Results)]) {
        let mut workers = self.0.lock();
        if !workers.contains_key(&worker) {
            workers.retain(|id, _| state.workers.contains(id));
        }
        let attempts = workers.entry(worker).or_default();
        attempts.extend(reported.iter().cloned());
        attempts
            .retain(|id, _| state.live_attempt(*id).is_some_and(|it| it.part_on(worker).is_some()));
    }

    /// Returns the first node of a task's attempt that has values, or else an error, with its results.
    pub fn first<'a>(&self, task: TaskId, attempt: &'a Attempt) -> Option<(&'a Part, Results)> {
        let (workers, id) = (self.0.lock(), AttemptId { task, number: attempt.number });
        let all = attempt.parts.iter().filter_map(|part| {
            let results = match part.ending() {
                Some(ending) => ending.results.as_deref(),
                None => workers.get(&part.slice.worker)?.get(&id),
            };
            Some((part, results?))
        });
        all.min_by_key(|(_, it)| it.values.is_empty()).map(|(part, it)| (part, it.clone()))
    }
}
