//! The request and response of the call that lists many jobs at once, each with its settings and its tasks.

use drigs_core::model::{
    Bytes, EndReason, IndexSet, JobId, JobSpec, MilliCpus, StartBasis, TaskId, TaskState,
    Timestamp, UserName, WaitReason, WorkerId,
};

/// Selects jobs and their tasks. An unset field matches every job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordFilter {
    /// Job ids. The [number](JobSpec::task_number) of an array task selects the whole array.
    pub ids: Vec<JobId>,
    pub user: Option<String>,
    /// Whether the request asks for the caller's own jobs. If so, for a non-admin the user filter is replaced by the authenticated
    /// user.
    pub own: bool,
    /// A substring of the job name.
    pub name: Option<String>,
    /// Also list the tasks that finished at or after this time. `None` lists only unfinished tasks.
    pub finished_since: Option<Timestamp>,
    /// Also search the archive, which has all but the 10,000 most recently finished jobs. This is slow without `ids`.
    pub archived: bool,
    /// Pagination cursor: the `next` field of the previous page.
    pub from: Option<TaskId>,
    /// Page size, from 1 to 10,000. It limits the number of jobs, and separately the number of finished tasks that had started.
    pub limit: u32,
    /// Whether to fill in [`JobRecord::starts`]. This can delay the response by two seconds.
    pub estimates: bool,
    /// Whether each [`JobRecord::spec`] needs only the job's name, queue, priority, resources, time limit, begin time and task
    /// numbers. The rest is most of a response.
    pub brief: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordPage {
    /// The jobs, newest first. A large array can continue on the next page.
    pub jobs: Vec<JobRecord>,
    /// The first task of the next page, if there is one.
    pub next: Option<TaskId>,
    /// The current time on the cluster's clock.
    pub now: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRecord {
    pub job_id: JobId,
    pub user: UserName,
    /// The settings that describe the job's resources, order and output. The environment, container and uploads are left out. For
    /// a script, the command is the script's path and arguments. A long command is shortened.
    pub spec: JobSpec,
    pub submitted_at: Timestamp,
    /// The reason why tasks of the job are waiting.
    pub reason: Option<WaitReason>,
    /// The jobs that this job still waits for.
    pub waits_for: Vec<JobId>,
    /// The tasks, sorted by their first index.
    pub tasks: Vec<TaskRecord>,
    /// The start estimates of the waiting tasks that have one, sorted by index.
    pub starts: Vec<TaskStart>,
}

/// The estimated start of a waiting task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskStart {
    pub index: u32,
    pub at: Timestamp,
    pub basis: StartBasis,
}

/// An entry in a job's list of tasks. A task that has been placed on workers has its own entry. Tasks that were never placed share
/// one entry per state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskRecord {
    pub indices: IndexSet,
    pub status: TaskState,
    /// The number of the latest attempt, or 0.
    pub attempt: u32,
    /// The workers of the current or final attempt, in node order. Empty while the task waits.
    pub workers: Vec<WorkerId>,
    /// Allocated CPUs over all nodes.
    pub cpus: MilliCpus,
    /// Allocated memory over all nodes.
    pub memory: Bytes,
    /// Allocated GPUs over all nodes.
    pub gpus: u32,
    /// The time at which the task got its resources. `None` while the task waits, even if it is already queued on a specific
    /// worker.
    pub placed_at: Option<Timestamp>,
    pub started_at: Option<Timestamp>,
    /// The time at which the task finished. If it never started, this is approximated by the latest finish time of any task of its
    /// job.
    pub ended_at: Option<Timestamp>,
    pub stopping: bool,
    /// The reason why the task finished. `None` until then.
    pub end_reason: Option<EndReason>,
    pub exit_code: Option<i32>,
    pub signal: Option<i32>,
}
