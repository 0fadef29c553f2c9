//! The types of the calls that manage secrets. No response contains a secret's value.

use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use super::error::{ApiError, ErrorKind};
use drigs_core::model::{Timestamp, UserName};

/// The user whose secrets or datasets an API call reads or changes. It is the caller, unless an admin names another user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretOwner {
    pub user: UserName,
    /// Whether the caller explicitly chose whose secrets to access. If a non-admin's request names someone else, it is denied when
    /// this flag is set, and otherwise applies to the caller's own secrets.
    pub explicit: bool,
}

/// The plain text of a secret. It is hidden in debug output, and overwritten when dropped.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("SecretValue(…)")]
pub struct SecretValue(pub Vec<u8>);

/// The metadata of a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretView {
    pub name: String,
    pub user: UserName,
    pub updated_at: Timestamp,
}

impl SecretOwner {
    /// Returns `USER/NAME`, which identifies a secret in the audit log. An invalid name becomes `?`, because it may be the secret's
    /// value, given by mistake.
    pub(super) fn audit_target(&self, name: &str) -> String {
        format!("{}/{}", self.user, check_name(name).map_or("?", |()| name))
    }
}

impl SecretValue {
    /// Maximum size of a secret in bytes.
    pub const MAX_LEN: usize = drigs_core::model::Secret::MAX_VALUE_LEN;

    /// Checks that the value can be passed to a job as an environment variable.
    ///
    /// # Errors
    /// `Invalid` if the value is empty, too large or not text.
    pub fn check(&self) -> Result<(), ApiError> {
        let problem = if self.0.is_empty() {
            "the secret's value is empty"
        } else if self.0.len() > Self::MAX_LEN {
            "the secret's value is larger than the limit of 64 KiB"
        } else if self.0.contains(&0) || str::from_utf8(&self.0).is_err() {
            "a secret must be UTF-8 text without NUL bytes; encode binary data with base64"
        } else {
            return Ok(());
        };
        Err(ApiError::new(ErrorKind::Invalid, problem))
    }
}

impl Drop for SecretValue {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// Checks the name of a secret.
///
/// # Errors
/// `Invalid` if the name is not allowed. The error does not quote a name of the form `NAME=VALUE`.
pub fn check_name(name: &str) -> Result<(), ApiError> {
    if name.contains('=') {
        let message = "give only the secret's name; send its value on standard input, or in the body of an HTTP request";
        return Err(ApiError::new(ErrorKind::Invalid, message));
    }
    drigs_core::model::check_secret_name(name)
        .map_err(|it| ApiError::new(ErrorKind::Invalid, it.message))
}
