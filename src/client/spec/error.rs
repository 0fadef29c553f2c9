//! Errors in a submission, with their locations.

use drigs_core::model::text::shorten;

/// An error in a submission, with its location.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {message}")]
pub struct InputError {
    pub place: Span,
    pub message: String,
}

/// The location of a value in a submission: `--gpus`, `job.yaml:4:3` or `job.sh:2`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub struct Span(String);

impl Span {
    pub fn new(text: impl Into<String>) -> Span {
        Span(text.into())
    }

    pub fn error(&self, message: impl Into<String>) -> InputError {
        InputError { place: self.clone(), message: shorten(message.into()) }
    }
}
