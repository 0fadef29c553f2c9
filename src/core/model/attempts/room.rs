//! The memory or disk space that a task waits for after it has caused a shortage.

use serde::{Deserialize, Serialize};

use crate::model::{Bytes, is_default};

/// What a worker must have free to start an attempt. Exactly one of `memory`, `disk` and `inodes` is above zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// The memory besides the job's request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub memory: Bytes,
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk: Bytes,
    #[serde(default, skip_serializing_if = "is_default")]
    pub inodes: u64,
    /// A directory on the disk that ran short.
    #[serde(default, skip_serializing_if = "is_default")]
    pub path: String,
}

impl Room {
    /// Whether memory ran short, and not a disk.
    pub fn is_memory(&self) -> bool {
        self.memory > Bytes(0)
    }
}
