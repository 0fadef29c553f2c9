//! The request and response of the call that streams a task's log.

use futures::stream::BoxStream;

use super::error::ApiError;
use super::views::LogChunk;
use drigs_core::model::TaskId;

pub type LogStream = BoxStream<'static, Result<LogChunk, ApiError>>;

/// Selects a range of a task's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRequest {
    pub task: TaskId,
    /// The attempt number. Defaults to the latest attempt.
    pub attempt: Option<u32>,
    /// The index of the node in a multi-node job.
    pub node: u32,
    /// The rank whose output to read, in a distributed job. If set, the node index is ignored.
    pub rank: Option<u32>,
    /// Keep streaming new output until the attempt finishes.
    pub follow: bool,
    /// Start this many lines before the end of the output.
    pub tail: Option<u64>,
    /// Number of bytes of output to skip, to resume a broken stream.
    pub from: u64,
    /// Include the time at which each line was written.
    pub times: bool,
}

impl LogRequest {
    /// Creates a request for everything that the task's latest attempt has printed so far on its first node.
    pub fn new(task: TaskId) -> LogRequest {
        LogRequest {
            task,
            attempt: None,
            node: 0,
            rank: None,
            follow: false,
            tail: None,
            from: 0,
            times: false,
        }
    }
}
