//! How the nodes of a [coordinated](crate::model::Attempt::is_coordinated) attempt share one start and one clock.
//!
//! Each node reports its [`Progress`], the state records it, and every assignment carries what holds for all nodes together. Both
//! are repeated, so a new leader or a restarted agent needs no recovery step.

use serde::{Deserialize, Serialize};

use crate::model::{Millis, is_default};

named_enum! {
    /// A condition on which the nodes of an attempt act only when it holds on all of them. Each implies the earlier ones.
    pub enum Barrier {
        /// The node's downloads and setup have ended. When all nodes are ready, their commands start.
        Ready = "ready",
        /// The node has printed nothing for the job's `stall_after`.
        Silent = "silent",
        /// The node was still silent when it learned that all were. When all nodes confirm that, they stop the job. Without this
        /// second step, an outdated report of silence could stop a job that prints.
        Stalled = "stalled",
    }
}

/// The progress of one node, or of all nodes together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The latest barrier that the node has reached, or that all have.
    pub barrier: Barrier,
    /// For how long the node has been paused since the common start, or the longest such time. The time limit excludes it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paused_for: Millis,
}

/// What the leader tells each node from the common start on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommonProgress {
    pub progress: Progress,
    /// The time since the common start. A node that learns of the start late thus still has the same time limit.
    pub elapsed: Millis,
}
