//! Cluster events, as shown by `drigs events`.

use std::fmt;

use crate::model::{AttemptId, Ending, JobId, TaskState, Timestamp, UserName, WorkerName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    pub at: Timestamp,
    /// The owner of the job that the event is about.
    pub user: Option<UserName>,
    pub what: EventKind,
}

/// The type and details of a cluster event. Frequent events are kept as structured data, so their text is built only if someone
/// reads them. Other events are kept as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    Submitted {
        job: JobId,
        name: String,
        user: UserName,
        tasks: u64,
    },
    Started {
        attempt: AttemptId,
        workers: Vec<WorkerName>,
    },
    /// An attempt ended. The `again` field says whether the task will be retried.
    Ended {
        attempt: AttemptId,
        workers: Vec<WorkerName>,
        ending: Ending,
        again: bool,
    },
    Finished {
        job: JobId,
        state: TaskState,
    },
    /// A new Raft leader took over. The event holds only the term, from which each controller looks up the leader's name.
    Led {
        term: u64,
    },
    Other(Note),
}

/// An infrequent cluster event, stored as text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Note {
    pub event: &'static str,
    pub job: Option<JobId>,
    pub worker: Option<WorkerName>,
    /// The user whose request caused this event, if any.
    pub by: Option<UserName>,
    pub text: String,
}

impl Note {
    /// The event after which a job's earlier events must quote none of its output.
    pub const DATA_DELETED: &str = "DATA_DELETED";

    pub fn new(event: &'static str, text: impl Into<String>) -> Note {
        Note { event, text: text.into(), ..Note::default() }
    }
}

impl EventKind {
    /// Returns the event's type, such as `SUBMITTED`.
    pub fn event(&self) -> &'static str {
        match self {
            EventKind::Submitted { .. } => "SUBMITTED",
            EventKind::Started { .. } => "STARTED",
            EventKind::Ended { .. } => "ENDED",
            EventKind::Finished { state, .. } => state.as_str(),
            EventKind::Led { .. } => "LEADER",
            EventKind::Other(note) => note.event,
        }
    }

    pub fn job(&self) -> Option<JobId> {
        match self {
            EventKind::Submitted { job, .. } | EventKind::Finished { job, .. } => Some(*job),
            EventKind::Started { attempt, .. } | EventKind::Ended { attempt, .. } => {
                Some(attempt.task.job)
            }
            EventKind::Led { .. } => None,
            EventKind::Other(note) => note.job,
        }
    }

    pub fn workers(&self) -> &[WorkerName] {
        match self {
            EventKind::Submitted { .. } | EventKind::Finished { .. } | EventKind::Led { .. } => &[],
            EventKind::Started { workers, .. } | EventKind::Ended { workers, .. } => workers,
            EventKind::Other(note) => note.worker.as_slice(),
        }
    }

    pub fn by(&self) -> Option<&UserName> {
        match self {
            EventKind::Other(note) => note.by.as_ref(),
            EventKind::Submitted { .. }
            | EventKind::Started { .. }
            | EventKind::Ended { .. }
            | EventKind::Finished { .. }
            | EventKind::Led { .. } => None,
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EventKind::Submitted { job, name, user, tasks } => {
                write!(f, "job {job} ({name}) by {user}")?;
                if *tasks > 1 { write!(f, ", {tasks} tasks") } else { Ok(()) }
            }
            EventKind::Started { attempt, workers } => write!(f, "{attempt} on {}", Names(workers)),
            EventKind::Ended { attempt, workers, ending, again } => {
                write!(f, "{attempt} on {}: {ending}", Names(workers))?;
                f.write_str(if *again { "; will be retried" } else { "" })
            }
            EventKind::Finished { job, state: _ } => write!(f, "job {job}"),
            EventKind::Led { term } => write!(f, "new leader elected in term {term}"),
            EventKind::Other(note) => f.write_str(&note.text),
        }
    }
}

/// Formats the names of the workers that run a job. A long list is shortened.
struct Names<'a>(&'a [WorkerName]);

const MAX_NAMES: usize = 4;

impl fmt::Display for Names<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, name) in self.0.iter().take(MAX_NAMES).enumerate() {
            write!(f, "{}{name}", if index == 0 { "" } else { ", " })?;
        }
        match self.0.len().saturating_sub(MAX_NAMES) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}
