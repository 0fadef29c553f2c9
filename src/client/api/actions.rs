//! The actions on jobs, workers and controllers.

use super::error::Position;
use super::jobs::TargetRef;
use drigs_core::model::{IdempotencyKey, StateSet, UserName};

/// Maximum number of jobs that one request cancels.
pub const MAX_CANCELLED: usize = 1000;

/// An action that a user can take on a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobAction {
    Cancel,
    Hold,
    Release,
    Requeue,
    SetPriority(u32),
    /// Cancels only the job's tasks that are in these states. Requires cluster [feature level](drigs_core::level) 8 or later.
    CancelInStates(StateSet),
    /// Requeues only the job's tasks that are in these states. Requires cluster [feature level](drigs_core::level) 10 or later.
    RequeueInStates(StateSet),
}

impl JobAction {
    /// The action's name in audit records and permission errors.
    pub const fn description(self) -> &'static str {
        match self {
            JobAction::Cancel | JobAction::CancelInStates(_) => "cancel jobs",
            JobAction::Hold => "hold jobs",
            JobAction::Release => "release jobs",
            JobAction::Requeue | JobAction::RequeueInStates(_) => "requeue jobs",
            JobAction::SetPriority(_) => "update jobs",
        }
    }
}

/// A request to apply an action to a job or task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActRequest {
    pub target: TargetRef,
    pub action: JobAction,
    pub by: UserName,
    /// Idempotency key: the action is applied once per key. Without a key, every repeat is applied.
    pub key: Option<IdempotencyKey>,
}

/// Confirms that a job action was applied, now or by an earlier request with the same key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acted {
    /// The Raft log position at which the job action was applied.
    pub at: Option<Position>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerAction {
    Drain { reason: String },
    Resume,
    Forget,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberAction {
    /// Adds a controller as a Raft learner, which receives the log but does not vote.
    Add {
        id: u64,
        address: String,
    },
    /// Makes a Raft learner a voter, once it has caught up with the log.
    Promote {
        id: u64,
    },
    /// Changes the address of a controller.
    Move {
        id: u64,
        address: String,
    },
    Remove {
        id: u64,
    },
    /// Replaces a controller: promotes the up-to-date learner `new` to a voter, and permanently removes the member `old`.
    Replace {
        old: u64,
        new: u64,
    },
    /// Transfers leadership to the given voter, or to the voter with the least lag.
    TransferLeader {
        to: Option<u64>,
    },
}
