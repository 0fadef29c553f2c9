//! Starts a job's processes in Apptainer.

mod command;
pub(crate) mod step;

pub use self::command::{Invocation, check_host};
