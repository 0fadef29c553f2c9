//! Parses flags, job files and scripts into a validated [`JobSpec`](crate::model::JobSpec). `fields.rs` declares the job fields.
//!
//! Each source becomes a [`Draft`], which records values and their locations. Drafts are merged (flags override directives, which
//! override defaults) and then validated, so that every error can name its flag or line.

mod builder;
mod constraints;
mod draft;
mod entrypoint;
mod error;
mod fields;
mod file;
pub(crate) mod files;
mod flags;
mod format;
mod node;
mod notify;
mod remote;
pub(crate) mod sbatch;
mod script;
pub(crate) mod shell;
mod slurm;
#[cfg(test)]
pub(crate) mod testing;
mod update;
mod value;

pub(crate) use self::builder::Kind;
pub(crate) use self::constraints::{dependencies, worker_names};
pub use self::draft::SubmitContext;
pub(crate) use self::draft::absolute;
pub use self::entrypoint::shell_entrypoint;
pub use self::error::{InputError, Span};
pub use self::fields::Draft;
pub(crate) use self::file::{changed_keys, keys};
pub use self::file::{known_keys, read_file, read_request, to_job_file};
pub use self::files::pack_texts;
pub use self::flags::{SpecFlags, one_line_error};
pub use self::node::{MAX_TEXT, parse_error};
pub use self::script::read_script;
pub(crate) use self::script::{drigs_directive, read_sbatch_option, read_script_with};
pub(crate) use self::slurm::reads_variable;
pub(crate) use self::update::{Syntax, UpdateDraft, time_limit};
pub use self::value::{Begin, begin, nonzero_seconds, past_time, priority, seconds};
pub(crate) use self::value::{Nodes, array, signal};

/// Removes a UTF-8 byte order mark, which would hide a `#!` line or a directive.
pub fn strip_bom(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

#[cfg(test)]
mod tests;

deprecated_aliases! {
    InputError as Fault, Span as Place, SubmitContext as Surroundings,
    nonzero_seconds as some_seconds, one_line_error as condensed, past_time as moment,
    strip_bom as unmarked, to_job_file as written
}
