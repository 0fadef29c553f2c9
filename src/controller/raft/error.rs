//! Error types of the `raft` module.

use crate::raft::NodeId;
use crate::store;
use drigs_client::api::{ApiError, ErrorKind, machines::EXIT_DAMAGED};

/// An error while opening a Raft replica.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    Config(String),
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error("cannot start the Raft replica: {0}")]
    Start(String),
}

/// An error while proposing commands to the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This controller is not the leader. No command entered the log.
    #[error("this controller is not the leader{}", hint(*leader))]
    NotLeader { leader: Option<NodeId> },
    /// The proposal queue is full. No command entered the log.
    #[error("the controller has too many pending writes; try again shortly")]
    Overloaded,
    /// A command has a value that the log format does not allow. No command entered the log.
    #[error("the request has an invalid value ({0}); correct the value and try again")]
    Invalid(String),
    /// The outcome is unknown: either all commands commit, possibly later, or none do.
    #[error(
        "the request may or may not have been committed; it is safe to retry with the same idempotency key"
    )]
    Unknown,
    #[error("this controller is shutting down")]
    Shutdown,
}

/// This controller cannot confirm that it is the leader, so its state may be stale.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this controller is not the leader{}", hint(*leader))]
pub struct NotLeader {
    pub leader: Option<NodeId>,
}

/// An error during a membership change or leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    #[error("{0}")]
    Refused(String),
    #[error("another membership change is in progress; try again when it has finished")]
    Busy,
    #[error("{0}")]
    TimedOut(String),
    #[error("this controller is shutting down")]
    Shutdown,
}

/// An error that requires the controller process to exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fatal {
    /// Exit code of the process.
    pub exit_code: i32,
    pub message: String,
}

impl Fatal {
    /// Exit code for a storage failure. The process exits because, after a failed write, only reopening the files shows what
    /// reached the disk.
    pub const STORAGE: i32 = 74;
    /// Exit code for a Raft core that has stopped or is stuck.
    pub const CORE: i32 = 70;
    /// Exit code for a problem that needs an operator rather than a restart, such as a removed controller or a copied data
    /// directory.
    pub const IDENTITY: i32 = 78;

    /// Maps a storage error to an exit code that tells the service manager whether a restart can help.
    pub(super) fn from_store(error: &store::Error) -> Fatal {
        use store::Error::{
            Copied, Dismissed, Newer, NewerEntry, NewerState, OtherCluster, OtherNode, Recovering,
            Workers,
        };
        let exit_code = match error {
            // These errors are not disk failures, and a restart does not fix them.
            Copied { .. }
            | Dismissed { .. }
            | Newer { .. }
            | NewerEntry { .. }
            | NewerState { .. }
            | OtherCluster { .. }
            | OtherNode { .. }
            | Recovering { .. }
            | Workers { .. } => Fatal::IDENTITY,
            store::Error::Corrupt { .. } => EXIT_DAMAGED,
            _ => Fatal::STORAGE,
        };
        Fatal { exit_code, message: error.to_string() }
    }

    pub(super) fn exit(self) {
        eprintln!("drigs-controller: {}", self.message);
        std::process::exit(self.exit_code)
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let kind = match &error {
            ProposeError::NotLeader { .. } | ProposeError::Unknown | ProposeError::Shutdown => {
                ErrorKind::Unavailable
            }
            ProposeError::Overloaded => ErrorKind::Overloaded,
            ProposeError::Invalid(_) => ErrorKind::Invalid,
        };
        ApiError::new(kind, error.to_string())
    }
}

fn hint(leader: Option<NodeId>) -> String {
    leader.map_or(String::from("; no leader is known"), |id| {
        format!("; the leader is controller {id}")
    })
}

impl From<MemberError> for ApiError {
    fn from(error: MemberError) -> Self {
        let kind = match &error {
            MemberError::NotLeader(_) | MemberError::Shutdown => ErrorKind::Unavailable,
            MemberError::Refused(_) | MemberError::Busy | MemberError::TimedOut(_) => {
                ErrorKind::Conflict
            }
        };
        ApiError::new(kind, error.to_string())
    }
}
