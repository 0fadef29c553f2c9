//! The workers and GPUs that could not run a job's tasks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::{CudaCode, QuickFailures, Sort as _, WorkerName, counted, is_default};

/// What a job's attempts have shown about where it runs, besides its [`Refusals`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The job's packages that some worker could not run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cuda_code: BTreeSet<CudaCode>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub quick_failures: QuickFailures,
}

/// The workers that have refused a job, by name. A worker *refuses* a job when an attempt ends there with
/// [`StartFailed`](crate::model::EndReason::StartFailed). The scheduler avoids these workers for all tasks of the job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Refusals(pub(crate) BTreeMap<WorkerName, Refusal>);

/// A worker's first refusal of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    /// The index of the task that could not start.
    pub task: u32,
    pub reason: String,
}

/// Maximum length of a stored reason, in characters.
const MAX_REASON_CHARS: usize = 1024;
/// Maximum number of reasons in a description, and of workers for each reason.
const MAX_LISTED: usize = 8;

impl Refusals {
    pub(crate) fn insert(&mut self, worker: WorkerName, task: u32, reason: Option<&str>) {
        let reason = reason.unwrap_or("no reason given").chars().take(MAX_REASON_CHARS).collect();
        self.0.entry(worker).or_insert(Refusal { task, reason });
    }

    /// Lists the workers with their reasons, as in `a, b: no such command; c: no such user`. The text is stored, so changing it
    /// needs a new feature level.
    pub(crate) fn describe(&self) -> String {
        let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (worker, refusal) in &self.0 {
            groups.entry(&refusal.reason).or_default().push(worker.as_str());
        }
        let mut groups = Vec::from_iter(groups);
        groups.order_by_key(|(_, workers)| workers[0]);
        groups.truncate(MAX_LISTED);
        groups.iter_mut().for_each(|(_, workers)| workers.truncate(MAX_LISTED));
        let omitted = self.0.len() - groups.iter().map(|(_, it)| it.len()).sum::<usize>();
        let omitted = (omitted > 0).then(|| format!("and {}", counted(omitted, "more worker")));
        let listed = groups.iter().map(|(reason, it)| format!("{}: {reason}", it.join(", ")));
        Vec::from_iter(listed.chain(omitted)).join("; ")
    }
}
