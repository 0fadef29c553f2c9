//! Parses flags, job files and scripts into a validated [`JobSpec`].
//!
//! Each source becomes a [`Draft`], which records values and their locations. Drafts are merged (flags override directives, which
//! override defaults) and then validated, so that every error can name its flag or line.

mod draft;
mod file;
mod files;
mod flags;
mod node;
mod script;
mod value;
mod written;

use std::fmt;

use crate::model::{JobSpec, Timestamp};

pub use self::draft::Draft;
pub use self::file::{known_keys, read_file, read_request, shell_entrypoint};
pub use self::files::pack_texts;
pub use self::flags::{SpecFlags, one_line_error};
pub use self::node::parse_error;
pub use self::script::read_script;
pub use self::value::{Begin, begin, nonzero_seconds, past_time, priority, seconds};
pub use self::written::to_job_file;

/// An error in a submission, with its location.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {message}")]
pub struct InputError {
    pub place: Span,
    pub message: String,
}

/// The location of a value in a submission: `--gpus`, `job.yaml:4:3` or `job.sh:2`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(String);

/// The context for resolving relative times and paths in a submission.
#[derive(Clone, Debug)]
pub struct SubmitContext {
    pub now: Timestamp,
    pub time_zone: jiff::tz::TimeZone,
    /// The submitter's working directory: the base of relative paths and the job's default directory. `None` for HTTP requests.
    pub directory: Option<String>,
}

/// Maximum size of a job file or script, in bytes.
pub const MAX_TEXT: usize = JobSpec::MAX_SIZE;

impl Span {
    pub fn new(text: impl Into<String>) -> Span {
        Span(text.into())
    }

    pub fn error(&self, message: impl Into<String>) -> InputError {
        InputError { place: self.clone(), message: message.into() }
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Removes a UTF-8 byte order mark, which would hide a `#!` line or a directive.
pub fn strip_bom(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// Returns the known word of which `word` is most likely a misspelling.
fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distance = |candidate: &str| strsim::damerau_levenshtein(word, candidate);
    known
        .into_iter()
        .map(|candidate| (distance(candidate), candidate.len().abs_diff(word.len()), candidate))
        .filter(|(distance, _, candidate)| *distance <= 1 + candidate.len() / 4)
        .min_by_key(|(distance, length, _)| (*distance, *length))
        .map(|(.., candidate)| candidate)
}

#[cfg(test)]
mod tests;

deprecated_aliases! {
    InputError as Fault, Span as Place, SubmitContext as Surroundings,
    nonzero_seconds as some_seconds, one_line_error as condensed, past_time as moment,
    strip_bom as unmarked, to_job_file as written
}
