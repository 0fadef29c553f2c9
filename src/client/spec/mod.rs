//! Parses flags, job files and scripts into a validated [`JobSpec`](drigs_core::model::JobSpec). `fields.rs` declares the job fields.
//!
//! Each source becomes a [`Draft`], which records values and their locations. Drafts are merged (flags override directives, which
//! override defaults) and then validated, so that every error can name its flag or line.

mod builder;
mod constraints;
pub mod container_home;
pub mod dependency_file;
#[cfg(target_os = "linux")]
pub mod directory_identity;
mod draft;
mod entrypoint;
mod error;
mod fields;
mod file;
pub mod files;
mod flags;
mod format;
pub mod launchers;
pub mod list_key;
mod manifest;
pub mod names;
mod node;
mod notify;
mod project;
mod project_files;
mod remote;
mod rerun;
mod resume;
pub mod sbatch;
mod script;
pub mod shell;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod update;
mod value;

pub use self::builder::Kind;
pub use self::constraints::{dependencies, worker_names};
pub use self::draft::SubmitContext;
pub use self::draft::{absolute, image};
pub use self::entrypoint::{SHELL as ENTRYPOINT_SHELL, shell_entrypoint};
pub use self::error::{InputError, Span};
pub use self::fields::Draft;
pub use self::file::{changed_keys, keys, read_documents, read_with_ids};
pub use self::file::{known_keys, read_file, read_request, to_job_file};
pub use self::flags::{SpecFlags, one_line_error};
pub use self::node::{MAX_TEXT, parse_error};
pub use self::remote::input;
pub use self::rerun::Rerun;
pub use self::resume::Checkpoints;
pub use self::script::read_script;
pub use self::script::{drigs_directive, read_mail_option, read_script_with_ids};
pub use self::update::{Syntax, UpdateDraft, time_limit};
pub use self::value::{Begin, begin, nonzero_seconds, past_time, priority, seconds};
pub use self::value::{Nodes, array, signal};

#[cfg(test)]
mod tests;
