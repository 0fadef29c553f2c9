//! Explanations of why a job or task is waiting.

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
    /// The estimated start of the task, or of the job's next task, if no further job is submitted.
    pub earliest_start: Option<Timestamp>,
    /// What `earliest_start` is based on. Older controllers leave it out, and their time is a lower bound.
    #[serde(default)]
    pub start_basis: Option<StartBasis>,
}

impl Explanation {
    /// The start of the line that quotes why workers could not start the job.
    pub const REFUSALS_PREFIX: &str = "the job could not start on ";
}

named_enum! {
    /// The run times that a start estimate assumes.
    pub enum StartBasis {
        /// Tasks run for their whole time limits.
        TimeLimits = "TIME_LIMITS",
        /// In addition, tasks without a time limit run as long as their user's earlier jobs of the same name.
        EarlierRunTimes = "EARLIER_RUN_TIMES",
        /// The start is unknown, and the time is a lower bound.
        NotBefore = "NOT_BEFORE",
    }
}

named_enum! {
    /// The reason why a task is not running.
    pub enum WaitReason {
        Held = "HELD",
        Dependency = "DEPENDENCY",
        BeginTime = "BEGIN_TIME",
        /// Starting the task would exceed a GPU quota.
        Quota = "QUOTA",
        /// The job array is at its concurrency limit.
        MaxRunning = "MAX_RUNNING",
        /// The task is waiting for its retry delay.
        Backoff = "BACKOFF",
        /// The requested resources are in use.
        Resources = "RESOURCES",
        /// Other jobs are ahead in the queue.
        Priority = "PRIORITY",
        /// The task cannot use the free resources, because the scheduler has reserved them for a job that has waited longer.
        Reserved = "RESERVED",
        /// No worker in the cluster can satisfy the request, even when idle.
        Infeasible = "INFEASIBLE",
        /// No worker is accepting jobs.
        NoWorkers = "NO_WORKERS",
        /// The task's worker is unreachable, and the task may still be running there.
        Recovering = "RECOVERING",
        /// The task has an allocation and is about to start.
        Starting = "STARTING",
    }
}
