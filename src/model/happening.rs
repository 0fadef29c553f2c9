//! Cluster events, as shown by `drigs events`.

use std::fmt;

use crate::model::{AttemptId, Ending, JobId, TaskState, Timestamp, UserName, WorkerName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Happening {
    pub at: Timestamp,
    /// The owner of the job that the event is about.
    pub user: Option<UserName>,
    pub what: What,
}

/// The content of a cluster event. Frequent events have their own variants, so they are only formatted on demand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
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
    /// An attempt ended. `again` is set if the task will be retried.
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
    /// A new leader took over. Each controller looks up the leader's name itself.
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
    /// The user who requested the change.
    pub by: Option<UserName>,
    pub text: String,
}

impl Note {
    pub fn new(event: &'static str, text: impl Into<String>) -> Note {
        Note { event, text: text.into(), ..Note::default() }
    }
}

impl What {
    /// Returns the event's type, such as `SUBMITTED`.
    pub fn event(&self) -> &'static str {
        match self {
            What::Submitted { .. } => "SUBMITTED",
            What::Started { .. } => "STARTED",
            What::Ended { .. } => "ENDED",
            What::Finished { state, .. } => state.as_str(),
            What::Led { .. } => "LEADER",
            What::Other(note) => note.event,
        }
    }

    pub fn job(&self) -> Option<JobId> {
        match self {
            What::Submitted { job, .. } | What::Finished { job, .. } => Some(*job),
            What::Started { attempt, .. } | What::Ended { attempt, .. } => Some(attempt.task.job),
            What::Led { .. } => None,
            What::Other(note) => note.job,
        }
    }

    pub fn workers(&self) -> &[WorkerName] {
        match self {
            What::Submitted { .. } | What::Finished { .. } | What::Led { .. } => &[],
            What::Started { workers, .. } | What::Ended { workers, .. } => workers,
            What::Other(note) => note.worker.as_slice(),
        }
    }

    pub fn by(&self) -> Option<&UserName> {
        match self {
            What::Other(note) => note.by.as_ref(),
            What::Submitted { .. }
            | What::Started { .. }
            | What::Ended { .. }
            | What::Finished { .. }
            | What::Led { .. } => None,
        }
    }
}

impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            What::Submitted { job, name, user, tasks } => {
                write!(f, "job {job} ({name}) of {user}")?;
                if *tasks > 1 { write!(f, ", {tasks} tasks") } else { Ok(()) }
            }
            What::Started { attempt, workers } => write!(f, "{attempt} on {}", Names(workers)),
            What::Ended { attempt, workers, ending, again } => {
                write!(f, "{attempt} on {}: {ending}", Names(workers))?;
                f.write_str(if *again { "; will be retried" } else { "" })
            }
            What::Finished { job, state: _ } => write!(f, "job {job}"),
            What::Led { term } => write!(f, "new leader elected in term {term}"),
            What::Other(note) => f.write_str(&note.text),
        }
    }
}

/// Formats a list of workers, abbreviated for large gangs.
struct Names<'a>(&'a [WorkerName]);

const MOST_NAMES: usize = 4;

impl fmt::Display for Names<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, name) in self.0.iter().take(MOST_NAMES).enumerate() {
            write!(f, "{}{name}", if place == 0 { "" } else { ", " })?;
        }
        match self.0.len().saturating_sub(MOST_NAMES) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}
