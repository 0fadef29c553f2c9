//! Ids and names. Each has its own type, so that they cannot be mixed up.

use std::{
    fmt,
    str::FromStr,
    sync::{Arc, LazyLock},
};

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};

/// An error from parsing an id or a keyword.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is invalid: expected {expected}")]
pub struct ParseIdError {
    pub text: String,
    pub expected: &'static str,
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $prefix:literal, $expected:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let digits = text.strip_prefix($prefix).unwrap_or(text);
                digits
                    .parse()
                    .map($name)
                    .map_err(|_| ParseIdError { text: text.to_owned(), expected: $expected })
            }
        }
    };
}

/// Defines a name. It has the size of one pointer, because every job in memory holds several names.
macro_rules! text {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(ArcStr);

        impl $name {
            pub fn new(text: impl Into<Arc<str>>) -> Self {
                $name(text.into().into())
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                $name(text.into())
            }
        }
    };
}

number!(
    /// A job, numbered from 1 in the order of submission.
    JobId, "", "a job id (a number such as 12)"
);
number!(
    /// A worker's id, assigned in order of first registration. Commands also accept the worker's name.
    WorkerId, "w", "a worker id (such as w3)"
);
number!(
    /// A counter that increases when a worker starts afresh with none of its earlier jobs still running, as after a reboot.
    Epoch, "e", "an epoch"
);

text!(
    /// A worker's name, unique in the cluster.
    WorkerName
);
text!(QueueName);
text!(
    /// The name of a user, for job ownership and accounting.
    UserName
);
text!(
    /// The public name by which operators manage a token.
    TokenName
);
text!(
    /// A GPU's UUID as the driver reports it (`GPU-…`, `MIG-…`): the only name that survives a reboot.
    GpuUuid
);

impl Default for QueueName {
    fn default() -> Self {
        // Most jobs use the default queue, so they share one allocation.
        static NAME: LazyLock<QueueName> = LazyLock::new(|| QueueName::from("default"));
        NAME.clone()
    }
}

/// One task of a job; a job that is not an array has only task 0.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[display("{job}.{index}")]
pub struct TaskId {
    pub job: JobId,
    pub index: u32,
}

/// Identifies one run of a task. Attempt numbers start at 1 and are never reused.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[display("{task}.{number}")]
pub struct AttemptId {
    pub task: TaskId,
    pub number: u32,
}

impl AttemptId {
    const FIRST_PREPARATION: u32 = 1 << 31;

    pub fn preparation(job: JobId, serial: u32) -> AttemptId {
        AttemptId {
            task: TaskId { job, index: u32::MAX },
            number: serial | Self::FIRST_PREPARATION,
        }
    }

    /// Whether this is a *preparation*, which fills a worker's caches for a waiting job. The worker runs it like an attempt, but it
    /// has no GPUs, is not reported, and is not in the state.
    pub fn is_preparation(self) -> bool {
        self.task.index == u32::MAX && self.number >= Self::FIRST_PREPARATION
    }
}

impl FromStr for TaskId {
    type Err = ParseIdError;

    /// Parses a task id written as `12.3`, or as `12_3` like in Slurm.
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let error = || ParseIdError { text: text.to_owned(), expected: "a task id (such as 12.3)" };
        let (job, index) = text.split_once(['.', '_']).ok_or_else(error)?;
        Ok(TaskId {
            job: job.parse().map_err(|_| error())?,
            index: index.parse().map_err(|_| error())?,
        })
    }
}

impl FromStr for AttemptId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let error =
            || ParseIdError { text: text.to_owned(), expected: "an attempt id (such as 12.3.1)" };
        let (task, number) = text.rsplit_once('.').ok_or_else(error)?;
        Ok(AttemptId {
            task: task.parse().map_err(|_| error())?,
            number: number.parse().map_err(|_| error())?,
        })
    }
}
