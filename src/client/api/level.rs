//! Refuses what a cluster's [feature level](drigs_core::level) is too low for.

use super::{Api, ApiError, ErrorKind, ErrorReason};

/// The warning for a job whose default artifacts cannot be optional.
pub const REQUIRED_ARTIFACTS: &str = "the job fails if one of its artifacts does not exist, because optional artifacts need feature level 25: upgrade all controllers";

/// Fails unless the `current` level is at least the one that `subject` needs.
///
/// # Errors
/// The level is lower.
pub fn check(subject: &str, needed: u32, current: u32) -> Result<(), ApiError> {
    if current >= needed {
        return Ok(());
    }
    let message = format!(
        "{subject} needs feature level {needed}, and the cluster is at {current}: upgrade all controllers"
    );
    Err(ApiError::new(ErrorKind::Conflict, message).with_reason(ErrorReason::UpgradeNeeded))
}

/// Like [`check`], with the level that the cluster reports. It is for options that rely on a newer field of a *response*. The
/// transport checks the fields of requests.
///
/// # Errors
/// The level is lower, or the cluster is unreachable.
pub async fn require(api: &dyn Api, subject: &str, needed: u32) -> Result<(), ApiError> {
    check(subject, needed, api.cluster().await?.feature_level)
}
