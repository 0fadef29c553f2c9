//! Explanations of why a job or task is waiting.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::{EndReason, TaskState, Timestamp};

/// The result of `drigs explain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The id of the explained job or task.
    pub target: String,
    pub state: TaskState,
    /// The reason for waiting, if the job or task is waiting.
    pub reason: Option<WaitReason>,
    /// The end reason, if the job or task has finished.
    pub ended: Option<EndReason>,
    /// The explanation for users, one sentence per line: which resources are missing, on how many workers, and which jobs hold
    /// them.
    pub lines: Vec<String>,
    /// Number of waiting jobs ahead of this job.
    pub ahead: Option<u64>,
    /// The earliest start time, estimated from the time limits of other jobs.
    pub earliest_start: Option<Timestamp>,
}

/// The reason why a task is not running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WaitReason {
    Held,
    Dependency,
    BeginTime,
    /// Starting the task would exceed a GPU quota.
    Quota,
    /// The job array is at its concurrency limit.
    MaxRunning,
    /// The task is waiting for its retry delay.
    Backoff,
    /// The requested resources are in use.
    Resources,
    /// Other jobs are ahead in the queue.
    Priority,
    /// The free resources are reserved for a job that has waited longer.
    Reserved,
    /// No worker in the cluster can satisfy the request, even when idle.
    Infeasible,
    /// No worker is accepting jobs.
    NoWorkers,
    /// The task's worker is unreachable, and the task may still be running there.
    Recovering,
    /// The task has an allocation and is about to start.
    Starting,
}

impl WaitReason {
    pub fn as_str(self) -> &'static str {
        match self {
            WaitReason::Held => "HELD",
            WaitReason::Dependency => "DEPENDENCY",
            WaitReason::BeginTime => "BEGIN_TIME",
            WaitReason::Quota => "QUOTA",
            WaitReason::MaxRunning => "MAX_RUNNING",
            WaitReason::Backoff => "BACKOFF",
            WaitReason::Resources => "RESOURCES",
            WaitReason::Priority => "PRIORITY",
            WaitReason::Reserved => "RESERVED",
            WaitReason::Infeasible => "INFEASIBLE",
            WaitReason::NoWorkers => "NO_WORKERS",
            WaitReason::Recovering => "RECOVERING",
            WaitReason::Starting => "STARTING",
        }
    }
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
