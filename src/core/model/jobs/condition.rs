//! Job dependencies (on a job's outcome or start, on a single task, or on jobs of the same name) and excluded workers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::model::{IndexSet, JobId, ParseIdError, TaskId, WorkerName, is_default};

/// Restrictions on when and where a job may start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraints {
    #[serde(default, skip_serializing_if = "is_default")]
    pub conditions: Vec<Condition>,
    /// Names of the workers on which the job must not run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exclude: BTreeSet<WorkerName>,
}

/// The empty default, for jobs with no dependency conditions and no excluded workers.
pub(crate) static NO_CONSTRAINTS: Constraints =
    Constraints { conditions: Vec::new(), exclude: BTreeSet::new() };

/// A job's dependency on something other than a whole job's outcome: on another job starting, on individual tasks, or on earlier
/// jobs with the same name.
///
/// [`Dependency`](crate::model::Dependency) covers a whole job's outcome. These cases could not be added to it, because older
/// workers and clients reject a spec with an unknown [`DependencyKind`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Condition {
    /// `after:12` or `after:12.3`: the job or task has started, or has finished without starting.
    Started { job: JobId, index: Option<u32> },
    /// `afterok:12.3`, `afterany:12.3` or `afternotok:12.3`: the task has finished with a matching outcome.
    Task { kind: DependencyKind, task: TaskId },
    /// `aftercorr:12`: each task waits until the task with the same index in the other job has succeeded.
    Corresponding(JobId),
    /// `singleton`: all earlier jobs with the same name and user have finished.
    Singleton,
}

named_enum! {
    pub enum DependencyKind {
        /// The dependency is satisfied once all tasks of the awaited job have succeeded.
        AfterOk = "afterok",
        /// The dependency is satisfied once the awaited job has finished, with any outcome.
        AfterAny = "afterany",
        /// The dependency is satisfied once the awaited job has finished with at least one failed or cancelled task.
        AfterNotOk = "afternotok",
    }
}

/// The job that an unsatisfied dependency condition is waiting for, and the tasks that the condition blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocker {
    /// The awaited job, whose progress can satisfy or fail the condition.
    pub job: JobId,
    /// For an `aftercorr` dependency, the indices of the tasks that are still blocked. Empty for other dependencies, which block
    /// all tasks.
    #[serde(default, skip_serializing_if = "IndexSet::is_empty")]
    pub tasks: IndexSet,
}

/// Maps each dependency of a job that is not yet satisfied to the other job that it is waiting for.
pub type Blockers = BTreeMap<Condition, Blocker>;

impl Condition {
    /// Returns the job that this dependency waits for, or `None` for `singleton`.
    pub fn job(self) -> Option<JobId> {
        match self {
            Condition::Started { job, .. } | Condition::Corresponding(job) => Some(job),
            Condition::Task { task, .. } => Some(task.job),
            Condition::Singleton => None,
        }
    }

    /// Returns the task index if this dependency waits for one specific task.
    pub fn index(self) -> Option<u32> {
        match self {
            Condition::Started { index, .. } => index,
            Condition::Task { task, .. } => Some(task.index),
            Condition::Corresponding(_) | Condition::Singleton => None,
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Condition::Started { job, index: None } => write!(f, "after:{job}"),
            Condition::Started { job, index: Some(index) } => write!(f, "after:{job}.{index}"),
            Condition::Task { kind, task } => write!(f, "{kind}:{task}"),
            Condition::Corresponding(job) => write!(f, "aftercorr:{job}"),
            Condition::Singleton => f.write_str("singleton"),
        }
    }
}

impl FromStr for Condition {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let parse = || match text.split_once(':') {
            None => (text == "singleton").then_some(Condition::Singleton),
            Some(("aftercorr", id)) => id.parse().ok().map(Condition::Corresponding),
            Some(("after", id)) => Some(match id.parse() {
                Ok(TaskId { job, index }) => Condition::Started { job, index: Some(index) },
                Err(_) => Condition::Started { job: id.parse().ok()?, index: None },
            }),
            Some((kind, id)) => Some(Condition::Task {
                kind: DependencyKind::from_name(kind)?,
                task: id.parse().ok()?,
            }),
        };
        let expected = "a dependency (such as after:12, afterok:12.3, aftercorr:12 or singleton)";
        parse().ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
}

string_conversions!(Condition);
