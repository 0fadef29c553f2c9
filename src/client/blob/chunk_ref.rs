//! References to stored chunks.

use drigs_core::model::BlobHash;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkRef {
    pub hash: BlobHash,
    /// The uncompressed size of a data chunk in bytes. For an index chunk (a list of data chunks), the total size of the listed
    /// chunks.
    pub size: u64,
    /// The chunk's size as stored, in bytes.
    pub stored: u32,
}
