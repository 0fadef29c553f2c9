//! Parse errors, and the validation that the trace formats share.

use std::collections::BTreeSet;

/// The first parse error in a trace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct ReadError {
    pub line: u64,
    pub message: String,
}

impl ReadError {
    pub(super) fn new(line: u64, message: impl Into<String>) -> Self {
        ReadError { line, message: message.into() }
    }
}

/// Maximum number of GPUs per machine in a trace.
pub(super) const MAX_GPUS: u64 = 128;

/// The machine names seen so far in a trace, for detecting duplicates.
#[derive(Default)]
pub(super) struct MachineNames(BTreeSet<String>);

impl MachineNames {
    pub(super) fn insert(&mut self, name: &str) -> Result<(), String> {
        match self.0.insert(name.to_owned()) {
            true => Ok(()),
            false if name.is_empty() => Err(String::from(
                "several machines have no name; give each machine in the trace a unique name",
            )),
            false => {
                Err(format!("duplicate machine name `{name}`; give each machine a unique name"))
            }
        }
    }
}
