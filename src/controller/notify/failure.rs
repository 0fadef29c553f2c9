//! A failed delivery, and how it is retried.

use std::{fmt::Display, time::Duration};

use super::message;

/// Maximum length of a delivery error message, in characters. The message can quote the receiver, and is stored in the
/// replicated state.
const MAX_ERROR_LEN: usize = 300;

/// A failed delivery.
pub struct Failure {
    pub message: String,
    pub retry: Retry,
    /// The time that the receiver asked to wait before the next request.
    pub retry_after: Duration,
}

/// What the sender does after a delivery fails: whether it retries, and which other notifications must wait for that retry.
#[derive(Debug, PartialEq, Eq)]
pub enum Retry {
    /// All notifications for this webhook or mail server wait for the retry.
    Destination,
    /// Only notifications to the same mail recipient wait for the retry; other mail continues.
    Recipient,
    /// There is no retry, because the receiver has permanently rejected this notification.
    Never,
}

impl Failure {
    pub fn new(message: impl Display, retry: Retry) -> Failure {
        let message = message::one_line(&message.to_string()).chars().take(MAX_ERROR_LEN).collect();
        Failure { message, retry, retry_after: Duration::ZERO }
    }

    pub fn of_destination(message: impl Display) -> Failure {
        Failure::new(message, Retry::Destination)
    }
}
