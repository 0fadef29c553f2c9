//! A job and the progress of its tasks.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::model::{
    DependencyKind, Ending, GpuUuid, IndexSet, JobId, JobSpec, Millis, Timestamp, UserName,
    is_default,
};

/// A job's row. Unstarted and finished tasks are stored here as index ranges, so a large array stays small; only the other tasks
/// have their own rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The job's spec, shared with readers because it rarely changes.
    pub spec: Arc<JobSpec>,
    pub user: UserName,
    pub submitted_at: Timestamp,
    pub hold: Option<Hold>,
    /// The job's unresolved dependencies.
    pub waits_for: BTreeMap<JobId, DependencyKind>,
    /// Tasks that were never started.
    pub queued: IndexSet,
    pub completed: IndexSet,
    pub failed: IndexSet,
    pub cancelled: IndexSet,
    pub started_at: Option<Timestamp>,
    /// Time at which the job's last task ended.
    pub finished_at: Option<Timestamp>,
    /// The highest attempt number of any task. Requeued tasks continue above this number.
    pub highest_attempt: u32,
    /// Attempts of the tasks in `queued` are numbered from `attempt_base + 1`.
    pub attempt_base: u32,
    /// Total run time of the job's finished tasks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub served: Millis,
    /// The first task that failed permanently, as reported by `drigs wait`.
    pub first_failure: Option<Box<FirstFailure>>,
    /// The latest end time of any task so far; becomes `finished_at`. After an outage, workers report ends out of order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_end: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_faults: Option<Box<GpuFaults>>,
}

/// The GPU faults under a job's attempts since the job was submitted or requeued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuFaults {
    One {
        at: Timestamp,
        /// The attempt's GPU, if the attempt had exactly one.
        only_gpu: Option<GpuUuid>,
    },
    /// The job reached the GPU fault limit, and no more of its tasks start.
    LimitReached,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub by: UserName,
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstFailure {
    pub index: u32,
    pub ending: Ending,
}

impl Job {
    /// Returns the row of a job that was just submitted.
    pub fn new(spec: JobSpec, user: UserName, now: Timestamp) -> Job {
        Job {
            hold: spec.held.then(|| Hold { by: user.clone(), at: now }),
            queued: spec.indices(),
            waits_for: spec.dependencies.iter().map(|it| (it.job, it.kind)).collect(),
            spec: Arc::new(spec),
            user,
            submitted_at: now,
            completed: IndexSet::new(),
            failed: IndexSet::new(),
            cancelled: IndexSet::new(),
            started_at: None,
            finished_at: None,
            highest_attempt: 0,
            attempt_base: 0,
            served: Millis(0),
            first_failure: None,
            latest_end: None,
            gpu_faults: None,
        }
    }

    pub fn is_finished(&self) -> bool {
        self.finished_at.is_some()
    }

    /// Returns the number of finished tasks.
    pub fn ended(&self) -> u64 {
        self.completed.len() + self.failed.len() + self.cancelled.len()
    }
}
