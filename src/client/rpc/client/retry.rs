//! Retry timing for one call, and the error that is reported when all tries fail.

use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use crate::api::{ApiError, ErrorKind, ErrorReason};

/// The failure of one try to call a controller, classified by whether a retry can help.
#[derive(Debug)]
pub(super) enum TryError {
    /// An error from a controller that a retry would not change.
    Final(ApiError),
    /// The controller is overloaded, and may respond after a delay.
    Overloaded(ApiError),
    /// This controller cannot serve the call, but another one may.
    Unavailable(FailedTry),
}

/// Whether a failed request got an error response, timed out, or could not reach the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    /// The controller returned an error.
    Answered(Option<ErrorReason>),
    /// The controller may have received the request, but did not respond in time.
    TimedOut,
    /// The controller's certificate has dates that do not fit the clock.
    WrongClock,
    Unreachable,
}

/// The retry state of one call.
#[derive(Debug)]
pub(super) struct Retries {
    end: Deadline,
    backoff: Duration,
    /// The latest failure of each controller address, in the order in which the addresses were first tried.
    tried: Vec<FailedTry>,
}

/// One failed request to a controller, with the controller's address and the cause.
#[derive(Debug)]
pub(super) struct FailedTry {
    pub(super) address: String,
    pub(super) reason: String,
    pub(super) contact: Contact,
}

/// The time by which a call must finish.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline(Instant);

const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(200);
/// Minimum time that must remain before a call's deadline for a retry to start. With less, even a healthy controller would time out
/// and give a misleading error.
const MIN_TRY_TIME: Duration = Duration::from_millis(50);

impl TryError {
    /// Converts this failure to the API error that the caller sees when the call is not retried.
    pub(super) fn into_error(self) -> ApiError {
        match self {
            TryError::Final(error) | TryError::Overloaded(error) => error,
            TryError::Unavailable(FailedTry { address, reason, contact }) => {
                let message = match contact {
                    Contact::Answered(_) => reason,
                    Contact::TimedOut | Contact::WrongClock | Contact::Unreachable => {
                        format!("the leader at {address}: {reason}")
                    }
                };
                ApiError {
                    reason: contact.reason(),
                    ..ApiError::new(ErrorKind::Unavailable, message)
                }
            }
        }
    }
}

impl FailedTry {
    /// Whether the try shows that a controller runs at the address.
    fn is_answer(&self) -> bool {
        matches!(self.contact, Contact::Answered(_) | Contact::WrongClock)
    }

    /// Returns the controller's message if the try failed only because a worker is unreachable.
    fn worker_problem(&self) -> Option<&str> {
        (self.contact.reason() == Some(ErrorReason::WorkerUnreachable)).then_some(&self.reason)
    }
}

impl Contact {
    fn reason(self) -> Option<ErrorReason> {
        match self {
            Contact::Answered(reason) => reason,
            Contact::WrongClock => Some(ErrorReason::WrongClock),
            Contact::TimedOut | Contact::Unreachable => None,
        }
    }
}

impl Deadline {
    pub(super) fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

impl Retries {
    pub(super) fn new(deadline: Duration) -> Self {
        Retries {
            end: Deadline(Instant::now() + deadline),
            backoff: INITIAL_BACKOFF,
            tried: Vec::new(),
        }
    }

    pub(super) fn end(&self) -> Deadline {
        self.end
    }

    /// Records a failure and sleeps until the next try is due.
    ///
    /// # Errors
    /// The failure is permanent, or there is no time for another try.
    pub(super) async fn back_off(&mut self, failure: TryError) -> Result<(), ApiError> {
        let overloaded = match failure {
            TryError::Final(error) => return Err(error),
            TryError::Overloaded(error) => Some(error),
            TryError::Unavailable(tried) => {
                self.record(tried);
                None
            }
        };
        let backoff = self.backoff.mul_f64(rand::rng().random_range(0.5..1.0));
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        if backoff + MIN_TRY_TIME >= self.end.left() {
            let (message, summary) = self.summary();
            let reason = self.tried.iter().find_map(|it| it.contact.reason()).unwrap_or(summary);
            let error = ApiError::new(ErrorKind::Unavailable, message).with_reason(reason);
            return Err(overloaded.unwrap_or(error));
        }
        tokio::time::sleep(backoff).await;
        Ok(())
    }

    pub(super) fn record(&mut self, latest: FailedTry) {
        match self.tried.iter_mut().find(|known| known.address == latest.address) {
            // The controller's earlier error is more informative than a timeout.
            Some(last) if latest.contact == Contact::TimedOut && last.is_answer() => {}
            Some(last) => *last = latest,
            None => self.tried.push(latest),
        }
    }

    /// Describes all failed tries.
    fn summary(&self) -> (String, ErrorReason) {
        if let Some(cause) = self.tried.iter().find_map(FailedTry::worker_problem) {
            return (format!("{cause}; see `drigs workers`"), ErrorReason::WorkerUnreachable);
        }
        let reason = self.tried.first().map_or("", |it| &it.reason);
        let agrees = |it: &FailedTry| it.is_answer() && it.reason == reason;
        if self.tried.len() > 1 && self.tried.iter().all(agrees) {
            return (format!("no controller could answer: {reason}"), ErrorReason::NoService);
        }
        let tried: Vec<String> =
            self.tried.iter().map(|it| format!("{} ({})", it.address, it.reason)).collect();
        let tried = tried.join(", ");
        if self.tried.iter().any(FailedTry::is_answer) {
            (format!("no controller could answer: tried {tried}"), ErrorReason::NoService)
        } else if self.tried.iter().any(|it| it.contact == Contact::TimedOut) {
            (format!("no controller answered in time: tried {tried}"), ErrorReason::NoResponse)
        } else {
            let remedy = "start a controller or check DRIGS_CONTROLLERS";
            (format!("no controller reachable: tried {tried}; {remedy}"), ErrorReason::NoConnection)
        }
    }
}
