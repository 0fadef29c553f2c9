//! The types of the calls that list jobs and tasks, or wait for them.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::views::{JobView, TaskView};
use drigs_core::model::{JobId, ParseIdError, TaskId, TaskState, Timestamp};
use drigs_core::state::Target;

/// Maximum number of items, such as jobs or events, in one page of a response.
pub const MAX_PAGE_SIZE: u32 = 10_000;

/// A job or one of its tasks, written as `12`, `12.3` or `12_3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum TargetRef {
    Job(JobId),
    Task(TaskId),
}

impl FromStr for TargetRef {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<TargetRef, ParseIdError> {
        if text.contains(['.', '_']) {
            return text.parse().map(TargetRef::Task);
        }
        let expected = "a job (such as 12) or a task (such as 12.3)";
        let job = text.parse().map(TargetRef::Job);
        job.map_err(|_| ParseIdError { text: text.to_owned(), expected })
    }
}

impl TargetRef {
    /// Returns the task `index` of `job`, or else the whole job.
    pub fn new(job: JobId, index: Option<u32>) -> TargetRef {
        index.map_or(TargetRef::Job(job), |index| TargetRef::Task(TaskId { job, index }))
    }

    /// Returns the task's index, or `None` for a whole job.
    pub fn index(self) -> Option<u32> {
        match self {
            TargetRef::Job(_) => None,
            TargetRef::Task(task) => Some(task.index),
        }
    }

    pub fn job(self) -> JobId {
        match self {
            TargetRef::Job(job) => job,
            TargetRef::Task(task) => task.job,
        }
    }
}

impl From<TargetRef> for Target {
    fn from(target: TargetRef) -> Target {
        match target {
            TargetRef::Job(job) => Target::Job(job),
            TargetRef::Task(task) => Target::Task(task),
        }
    }
}

/// Selects jobs. An unset field matches every job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobFilter {
    pub ids: Vec<JobId>,
    /// Jobs that match one of these states; see [`JobView::matches_state`].
    pub states: Vec<TaskState>,
    pub user: Option<String>,
    pub queue: Option<String>,
    /// A substring of the job name.
    pub name: Option<String>,
    /// Include finished jobs. Filtering by id or by a final state always includes them.
    pub finished: bool,
    /// Maximum number of jobs, newest first; 1 to 10,000.
    pub limit: u32,
    /// Pagination cursor: list only jobs older than this one. Use the `next` field of the previous page.
    pub before: Option<JobId>,
    /// Also list finished jobs, but only those that finished at or after this time.
    pub since: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobPage {
    pub jobs: Vec<JobView>,
    /// The cursor for the next page, if there is one.
    pub next: Option<JobId>,
}

/// Selects tasks of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFilter {
    pub job: JobId,
    pub index: Option<u32>,
    pub states: Vec<TaskState>,
    pub limit: u32,
    /// Pagination cursor: list only tasks with a higher index. Use the `next` field of the previous page.
    pub after: Option<u32>,
}

impl TaskFilter {
    /// Returns a filter that matches only the given task.
    pub fn for_task(TaskId { job, index }: TaskId) -> TaskFilter {
        TaskFilter { job, index: Some(index), states: Vec::new(), limit: 1, after: None }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPage {
    pub tasks: Vec<TaskView>,
    pub next: Option<u32>,
}

/// The response of [`Api::wait`](super::Api::wait): the current state of the jobs.
#[derive(Clone, Debug, PartialEq)]
pub struct WaitAnswer {
    pub jobs: Vec<JobView>,
    /// Whether all the jobs have finished.
    pub done: bool,
}
