//! The stages of a running attempt, and the time by which an attempt ends at the latest.

use crate::model::{Millis, Timestamp};

named_enum! {
    /// What a started attempt is doing on one of its workers. A worker that does not report stages is always in the command.
    #[derive(Default)]
    pub enum AttemptStage {
        /// The worker fills datasets, builds the environment or runs `--setup`. The time limit has not begun.
        Setup = "setup",
        #[default]
        Command = "command",
        /// The command has ended by itself, and the worker uploads its results.
        Upload = "upload",
    }
}

/// The latest time at which an attempt frees its resources: the start of its command, plus its time limit and its grace period.
///
/// Downloads and the setup have no useful bound, so the deadline moves with the clock until the command starts. An attempt whose
/// deadline thus breaks a promise to another job gives way; see `scheduler::give_way`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadline {
    Unknown,
    At(Timestamp),
    /// The attempt ends within this time from a moment that is not fixed yet. It has not begun its command, or is being stopped.
    In(Millis),
}

impl Deadline {
    pub fn until(self, now: Timestamp) -> Option<Timestamp> {
        match self {
            Deadline::Unknown => None,
            Deadline::At(at) => Some(at.max(now)),
            Deadline::In(length) => Some(now + length),
        }
    }
}
