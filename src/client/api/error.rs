//! Errors of API calls.

use serde::{Deserialize, Serialize};

use drigs_core::state::{Conflict, Rejection};

/// The error of an API call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub kind: ErrorKind,
    /// One line for the user, with the cause and the remedy.
    pub message: String,
    /// The Raft log position at which the state machine rejected the request. `None` for other errors.
    pub at: Option<Position>,
    pub reason: Option<ErrorReason>,
}

/// A stable code for an error that a program can act on. The wording of [`ApiError::message`] may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorReason {
    /// No worker or quota could ever admit the job.
    Infeasible,
    /// The idempotency key was used for a different request.
    KeyReused,
    OverQuota,
    /// The store has reached a size limit, or a controller has too little free disk space.
    StorageFull,
    /// Stored job data is still being copied to new voters.
    StillCopying,
    /// The request needs a higher feature level.
    UpgradeNeeded,
    /// Chunks are missing. Uploading the files again fixes that.
    UploadIncomplete,
    /// The worker that has a task's output is not connected, or does not answer.
    WorkerUnreachable,
    /// The write arrived after a later one of its client, and was not applied.
    Superseded,
    /// Another node of the gang has committed the next snapshot first.
    StaleSnapshot,
    /// No controller could be connected to.
    NoConnection,
    /// No controller responded in time.
    NoResponse,
    /// The controllers that responded cannot serve the call, as without a quorum.
    NoService,
    TlsRequired,
    /// A certificate's dates do not fit the clock. The message has the remedy.
    WrongClock,
}

impl ErrorReason {
    pub(crate) const ALL: [Self; 15] = [
        Self::Infeasible,
        Self::KeyReused,
        Self::OverQuota,
        Self::StorageFull,
        Self::StillCopying,
        Self::UpgradeNeeded,
        Self::UploadIncomplete,
        Self::WorkerUnreachable,
        Self::Superseded,
        Self::StaleSnapshot,
        Self::NoConnection,
        Self::NoResponse,
        Self::NoService,
        Self::TlsRequired,
        Self::WrongClock,
    ];

    /// Returns the code as gRPC and HTTP send it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Infeasible => "INFEASIBLE",
            Self::KeyReused => "KEY_REUSED",
            Self::OverQuota => "OVER_QUOTA",
            Self::StorageFull => "STORAGE_FULL",
            Self::StillCopying => "STILL_COPYING",
            Self::UpgradeNeeded => "UPGRADE_NEEDED",
            Self::UploadIncomplete => "UPLOAD_INCOMPLETE",
            Self::WorkerUnreachable => "WORKER_UNREACHABLE",
            Self::Superseded => "SUPERSEDED",
            Self::StaleSnapshot => "STALE_SNAPSHOT",
            Self::NoConnection => "NO_CONNECTION",
            Self::NoResponse => "NO_RESPONSE",
            Self::NoService => "NO_SERVICE",
            Self::TlsRequired => "TLS_REQUIRED",
            Self::WrongClock => "WRONG_CLOCK",
        }
    }

    /// Whether the code only says why the cluster is out of reach. It chooses the advice, and scripts get the error's kind instead.
    pub fn is_about_connection(self) -> bool {
        use ErrorReason::{NoConnection, NoResponse, NoService, TlsRequired, WrongClock};
        matches!(self, NoConnection | NoResponse | NoService | TlsRequired | WrongClock)
    }
}

/// The Raft log position and controller that a response was read from. Positions let a client order several responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    pub term: u64,
    pub node: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid; retrying does not help.
    Invalid,
    NotFound,
    /// The request conflicts with the current state, such as a finished job or a name in use.
    Conflict,
    Denied,
    /// No leader was reached in time. Retrying is safe.
    Unavailable,
    /// The controller is overloaded or the caller is rate-limited. Retry after a delay.
    Overloaded,
    Internal,
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let kind = match &rejection {
            Rejection::Conflict(Conflict::Superseded) => ErrorKind::Unavailable,
            Rejection::UnknownJob(_)
            | Rejection::UnknownTask(..)
            | Rejection::UnknownWorker(_)
            | Rejection::UnknownBooking(_)
            | Rejection::UnknownToken(_)
            | Rejection::UnknownSecret { .. } => ErrorKind::NotFound,
            Rejection::TokenSpent(_)
            | Rejection::QueueOfOthers { .. }
            | Rejection::InputOfOthers(_) => ErrorKind::Denied,
            Rejection::InvalidValue(_)
            | Rejection::UnknownQueue(_)
            | Rejection::QueueClosed(_)
            | Rejection::UnknownDependency(_)
            | Rejection::BookingInThePast
            | Rejection::FilesFromWorker
            | Rejection::FilesTooLarge { .. }
            | Rejection::NoArtifacts(_)
            | Rejection::TooManyInputs(_)
            | Rejection::SecretNotSet { .. } => ErrorKind::Invalid,
            Rejection::Conflict(_)
            | Rejection::KeyReused { .. }
            | Rejection::JobFinished(_)
            | Rejection::NothingToRequeue(_)
            | Rejection::BeingCancelled(_)
            | Rejection::DependencyNotSatisfied { .. }
            | Rejection::StaleEpoch(_)
            | Rejection::StaleAttempt(_)
            | Rejection::NoSuchPart(..)
            | Rejection::TaskNotQueued(_)
            | Rejection::NoRoom { .. }
            | Rejection::WorkerNotReady(_)
            | Rejection::AtMaxRunning(_)
            | Rejection::NameTaken(_)
            | Rejection::WorkerConnected(_)
            | Rejection::WorkerNotSilent(_)
            | Rejection::GpuClaimed(_)
            | Rejection::WorkerEstranged(_)
            | Rejection::InDoubt(_)
            | Rejection::NotPreemptible(_)
            | Rejection::NoRoomForFiles { .. }
            | Rejection::FilesGone(_)
            | Rejection::TokenNameTaken(_)
            | Rejection::TooManyTokens(_)
            | Rejection::StaleFeatureLevel(_)
            | Rejection::OverQuota { .. }
            | Rejection::TooManyBlobs(_)
            | Rejection::JobUnfinished(_)
            | Rejection::ArtifactsInUse { .. }
            | Rejection::FilesExpired(_)
            | Rejection::ArtifactsGone(_)
            | Rejection::ServiceNameTaken { .. }
            | Rejection::TooManyDestinations(_)
            | Rejection::DestinationKindChanged(_)
            | Rejection::TooManySecrets(_)
            | Rejection::SecretsFull { .. } => ErrorKind::Conflict,
            Rejection::StaleGcEpoch | Rejection::StaleSecretKey => ErrorKind::Unavailable,
        };
        let reason = match &rejection {
            Rejection::Conflict(Conflict::Superseded) => Some(ErrorReason::Superseded),
            Rejection::Conflict(Conflict::StaleSnapshot) => Some(ErrorReason::StaleSnapshot),
            Rejection::KeyReused { .. } => Some(ErrorReason::KeyReused),
            Rejection::OverQuota { .. } => Some(ErrorReason::OverQuota),
            Rejection::NoRoomForFiles { .. } | Rejection::TooManyBlobs(_) => {
                Some(ErrorReason::StorageFull)
            }
            _ => None,
        };
        ApiError { reason, ..ApiError::new(kind, rejection.to_string()) }
    }
}

impl ApiError {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        ApiError { kind, message: message.into(), at: None, reason: None }
    }

    pub fn with_reason(self, reason: ErrorReason) -> Self {
        ApiError { reason: Some(reason), ..self }
    }

    /// Whether the cluster was unreachable or overloaded, so that a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::Overloaded)
    }

    pub fn blames_clock(&self) -> bool {
        self.reason == Some(ErrorReason::WrongClock)
    }

    pub fn is_superseded(&self) -> bool {
        self.reason == Some(ErrorReason::Superseded)
    }

    pub fn at(self, at: Position) -> Self {
        ApiError { at: Some(at), ..self }
    }
}
