//! Retry timing for one call, and the error that is reported when all tries fail.

use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use crate::rpc::{
    api::{ApiError, ErrorKind},
    client::route::Line,
};

/// The failure of one try.
#[derive(Debug)]
pub(super) enum Miss {
    /// An error from a controller that a retry would not change.
    Final(ApiError),
    /// The controller is overloaded, and may respond after a delay.
    Overloaded(ApiError),
    /// Another controller may answer.
    Unavailable(Tried),
}

/// How far a failed try got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    /// The controller returned an error.
    Answered,
    /// The controller may have received the request, but did not respond in time.
    Silent,
    Unreachable,
}

/// The retry state of one call.
#[derive(Debug)]
pub(super) struct Tries {
    end: Deadline,
    pause: Duration,
    /// The latest failure at each address, in the order of the first tries.
    tried: Vec<Tried>,
}

/// A failed try at one controller.
#[derive(Debug)]
pub(super) struct Tried {
    pub(super) address: String,
    pub(super) reason: String,
    pub(super) contact: Contact,
}

/// The time by which a call must finish.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline(Instant);

const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
/// A shorter try would time out even on a healthy controller, and give a misleading error.
const SHORTEST_TRY: Duration = Duration::from_millis(50);

impl Miss {
    pub(super) fn answered(line: &Line, error: ApiError) -> Miss {
        match error.kind {
            ErrorKind::Unavailable => Miss::unavailable(line, error.message, Contact::Answered),
            ErrorKind::Overloaded => Miss::Overloaded(error),
            ErrorKind::Invalid
            | ErrorKind::NotFound
            | ErrorKind::Conflict
            | ErrorKind::Denied
            | ErrorKind::Internal => Miss::Final(error),
        }
    }

    pub(super) fn broken(line: &Line, reason: String) -> Miss {
        Miss::unavailable(line, reason, Contact::Unreachable)
    }

    pub(super) fn silent(line: &Line, reason: String) -> Miss {
        Miss::unavailable(line, reason, Contact::Silent)
    }

    fn unavailable(line: &Line, reason: String, contact: Contact) -> Miss {
        Miss::Unavailable(Tried { address: line.address.clone(), reason, contact })
    }

    pub(super) fn asks_for_another(&self) -> bool {
        match self {
            Miss::Unavailable(_) => true,
            Miss::Final(_) | Miss::Overloaded(_) => false,
        }
    }

    /// Returns the error for a call that is not retried.
    pub(super) fn into_error(self) -> ApiError {
        match self {
            Miss::Final(error) | Miss::Overloaded(error) => error,
            Miss::Unavailable(Tried { address, reason, contact }) => {
                let message = match contact {
                    Contact::Answered => reason,
                    Contact::Silent | Contact::Unreachable => {
                        format!("the leader at {address}: {reason}")
                    }
                };
                ApiError::new(ErrorKind::Unavailable, message)
            }
        }
    }
}

impl Deadline {
    pub(super) fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

impl Tries {
    pub(super) fn new(deadline: Duration) -> Self {
        Tries { end: Deadline(Instant::now() + deadline), pause: FIRST_PAUSE, tried: Vec::new() }
    }

    pub(super) fn end(&self) -> Deadline {
        self.end
    }

    /// Records a failure and sleeps until the next try is due.
    ///
    /// # Errors
    /// The failure is permanent, or there is no time for another try.
    pub(super) async fn after(&mut self, miss: Miss) -> Result<(), ApiError> {
        let overloaded = match miss {
            Miss::Final(error) => return Err(error),
            Miss::Overloaded(error) => Some(error),
            Miss::Unavailable(tried) => {
                self.remember(tried);
                None
            }
        };
        let pause = self.pause.mul_f64(rand::rng().random_range(0.5..1.0));
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
        if pause + SHORTEST_TRY >= self.end.left() {
            return Err(overloaded.unwrap_or_else(|| self.in_vain()));
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }

    pub(super) fn remember(&mut self, now: Tried) {
        match self.tried.iter_mut().find(|known| known.address == now.address) {
            // The controller's earlier error is more informative than a timeout.
            Some(last) if now.contact == Contact::Silent && last.contact == Contact::Answered => {}
            Some(last) => *last = now,
            None => self.tried.push(now),
        }
    }

    fn in_vain(&self) -> ApiError {
        let reason = self.tried.first().map_or("", |it| &it.reason);
        let says_so = |it: &Tried| it.contact == Contact::Answered && it.reason == reason;
        if self.tried.len() > 1 && self.tried.iter().all(says_so) {
            let message = format!("no controller could answer: {reason}");
            return ApiError::new(ErrorKind::Unavailable, message);
        }
        let any = |contact| self.tried.iter().any(|it| it.contact == contact);
        let tried: Vec<String> =
            self.tried.iter().map(|it| format!("{} ({})", it.address, it.reason)).collect();
        let tried = tried.join(", ");
        let message = if any(Contact::Answered) {
            format!("no controller could answer: tried {tried}")
        } else if any(Contact::Silent) {
            format!("no controller answered in time: tried {tried}")
        } else {
            format!(
                "no controller reachable: tried {tried}; start a controller or check DRIGS_CONTROLLERS"
            )
        };
        ApiError::new(ErrorKind::Unavailable, message)
    }
}
