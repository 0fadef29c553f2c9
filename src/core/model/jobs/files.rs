//! Files uploaded with a job.

use serde::{Deserialize, Serialize};

use crate::model::Bytes;

/// An archive of the files uploaded with a job, identified by its hash. The contents are stored separately from the job's record.
#[derive(Clone, Serialize, Deserialize, derive_more::Debug)]
#[debug("Files({hash}, {size})")]
pub struct Files {
    /// The archive's BLAKE3 hash, in hexadecimal.
    pub hash: String,
    pub size: Bytes,
    /// The zstd-compressed tar archive. `None` once it was deleted after the job finished, and in responses that only describe the job.
    #[serde(skip)]
    pub packed: Option<bytes::Bytes>,
}

impl Files {
    /// Maximum compressed size of the files uploaded with a job. They are replicated in one Raft log entry, and a large entry
    /// delays those after it.
    pub const MAX_SIZE: Bytes = Bytes::from_mib(4);

    pub fn new(packed: bytes::Bytes) -> Files {
        let hash = blake3::hash(&packed).to_hex().to_string();
        Files { hash, size: Bytes(packed.len() as u64), packed: Some(packed) }
    }
}

impl PartialEq for Files {
    fn eq(&self, other: &Files) -> bool {
        self.hash == other.hash
    }
}

impl Eq for Files {}
