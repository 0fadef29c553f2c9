//! The request and response of a job's submission.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::error::{ApiError, ErrorKind, Position};
use drigs_core::model::{IdempotencyKey, JobId, JobSpec, UserName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubmitRequest {
    pub spec: JobSpec,
    pub user: UserName,
    pub key: IdempotencyKey,
    /// Reject the job if no current worker could ever run it.
    pub strict: bool,
    /// Validate the job without submitting it.
    pub dry_run: bool,
    /// Whether the submitter explicitly asked to submit as the user named in this request. It matters when a non-admin's request
    /// names another user: if true, the request is denied; if false, the job is submitted as the caller.
    pub user_is_meant: bool,
}

impl SubmitRequest {
    /// The name of the submit call in audit records and permission errors.
    pub const ACTION: &str = "submit jobs";
    /// Maximum number of jobs in one call.
    pub const MAX_BATCH: usize = 500;

    /// Checks the number of jobs in one call.
    ///
    /// # Errors
    /// There are more than [`MAX_BATCH`](Self::MAX_BATCH).
    pub fn check_batch(jobs: usize) -> Result<(), ApiError> {
        let limit = Self::MAX_BATCH;
        let message = || format!("the batch has {jobs} jobs; the limit is {limit}, so split it");
        if jobs > limit { Err(ApiError::new(ErrorKind::Invalid, message())) } else { Ok(()) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submitted {
    /// The id of the new job; `None` for a dry run.
    pub job_id: Option<JobId>,
    pub tasks: u64,
    /// Warnings for the submitter, such as that no worker could ever run the job.
    pub warnings: Vec<String>,
    /// The Raft log position of the submission; `None` for a dry run.
    #[serde(skip)]
    pub at: Option<Position>,
}

/// Returns a new random idempotency key.
pub fn new_key() -> IdempotencyKey {
    IdempotencyKey::new(Uuid::new_v4().to_string())
}
