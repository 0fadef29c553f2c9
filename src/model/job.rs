//! A job and the progress of its tasks.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::model::{
    DependencyKind, Ending, GpuUuid, IndexSet, JobId, JobSpec, Millis, Timestamp, UserName,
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
    /// Set when the last task ended.
    pub finished_at: Option<Timestamp>,
    /// The highest attempt number of any task. Requeued tasks continue above this number.
    pub highest_attempt: u32,
    /// Attempts of the tasks in `queued` are numbered from `attempt_base + 1`.
    pub attempt_base: u32,
    /// Total run time of the job's finished tasks.
    #[serde(default, skip_serializing_if = "is_zero")]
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

fn is_zero(length: &Millis) -> bool {
    length.0 == 0
}

impl Job {
    pub fn is_finished(&self) -> bool {
        self.finished_at.is_some()
    }

    /// Returns the number of finished tasks.
    pub fn ended(&self) -> u64 {
        self.completed.len() + self.failed.len() + self.cancelled.len()
    }
}
