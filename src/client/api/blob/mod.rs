//! The interface of blob storage, which holds uploaded files, artifacts, checkpoints and logs as content-addressed chunks.

mod gang;
mod handle;
#[cfg(any(test, feature = "testing", fuzzing))]
mod memory;
mod messages;
mod packages;

pub use self::gang::{Board, Exchange, GangRoots, MAX_NOTE_BYTES, NodeRoot, Peer};
pub use self::handle::{Blobs, ChunkStore};
#[cfg(any(test, feature = "testing", fuzzing))]
pub use self::memory::MemoryStore;
pub use self::messages::{
    ChunkHold, MAX_PAUSE, MAX_PUT_BYTES, Operation, PeerRequest, Request, Response, full,
    incomplete, is_copying, no_such_chunk, still_copying, unexpected_response, unsupported,
};
pub use self::messages::{
    Commit, MAX_BATCH_BYTES, MAX_BATCH_CHUNKS, MAX_CHUNK_SIZE, Scope, StorageStatus, is_full,
    is_incomplete, lacks_room, over_quota,
};
pub use self::packages::{PackageAnswer, PackageQuery};
