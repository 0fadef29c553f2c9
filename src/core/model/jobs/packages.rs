//! The exact packages that a job without a lock file has chosen.

use serde::{Deserialize, Serialize};

use crate::model::is_default;

/// The result of one resolution. All attempts of the job that have the same key install these packages, and so do its reruns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageList {
    /// A hash of the requirements, the index and the kind of worker. Only workers compute it.
    pub key: String,
    /// The lines of the list, such as `torch==2.8.0`. They hold no credentials.
    pub lines: Vec<String>,
    /// Whether the list is that of an earlier job, because the index could not be reached.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_fallback: bool,
}

impl PackageList {
    /// Maximum [size](Self::size) of all lists of one job. They are part of its record.
    pub const MAX_BYTES: usize = 256 << 10;

    pub fn size(&self) -> usize {
        self.lines.iter().chain([&self.key]).map(|it| it.len() + 1).sum()
    }
}
