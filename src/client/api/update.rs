//! The request and response of a job update.

use drigs_core::model::{IdempotencyKey, JobId, JobUpdate, UserName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateRequest {
    pub job: JobId,
    pub update: JobUpdate,
    pub by: UserName,
    /// Idempotency key: the update is applied once per key.
    pub key: IdempotencyKey,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Updated {
    /// Warnings for the user, such as that no worker could ever run the updated job.
    pub warnings: Vec<String>,
}
