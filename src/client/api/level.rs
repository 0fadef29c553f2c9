//! Refuses what a cluster's [feature level](drigs_core::level) is too low for.

use super::{ApiError, ErrorKind, ErrorReason};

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
