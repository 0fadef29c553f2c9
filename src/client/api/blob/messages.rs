//! The requests, responses and errors of blob storage.

use std::{fmt::Display, time::Duration};

use serde::Serialize;
use uuid::Uuid;

use super::gang::{Board, Exchange, GangRoots};
use super::packages::{PackageAnswer, PackageQuery};
use crate::api::error::{ApiError, ErrorKind, ErrorReason};
use drigs_core::model::{AttemptId, BlobHash, BlobKind, Bytes, Downloads, JobId, UserName};

/// Maximum size of a chunk, in bytes.
pub const MAX_CHUNK_SIZE: usize = 1 << 20;
/// Total size of the chunks in one request that every cluster accepts, in bytes.
pub const MAX_BATCH_BYTES: usize = 4 << 20;
/// Maximum total size of the chunks in one request to a controller of this version, in bytes.
pub const MAX_PUT_BYTES: usize = 16 << 20;
/// Maximum number of chunks or hashes in one request.
pub const MAX_BATCH_CHUNKS: usize = 4096;
/// Time after which a pause of garbage collection ends unless it is renewed.
pub const MAX_PAUSE: Duration = Duration::from_secs(600);

/// Selects the user whose stored data a request accesses. Each user's chunks are stored separately, so knowing the hash of another
/// user's chunk gives no access to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The caller's own chunks. An admin may name another user; for other callers the name is ignored.
    User(Option<UserName>),
    /// Read-only access to the data of the user who owns this job. The caller must be that user or an admin. A
    /// reader of the job gets only the chunks of that job.
    Job(JobId),
    /// A worker's access to the data of the user whose job it runs. `attempt` must be assigned to `worker`.
    Attempt { worker: Uuid, attempt: AttemptId },
    /// A worker's read-only access to the data of the user who owns dataset number `index` of the attempt's job.
    Dataset { worker: Uuid, attempt: AttemptId, index: u32 },
    /// A worker's access for an attempt that runs or ran on it: to write its output files, and to read only its upload.
    Output { worker: Uuid, attempt: AttemptId },
}

/// A worker's request to record an uploaded directory tree as an attempt's artifacts, checkpoint or log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    pub worker: Uuid,
    pub attempt: AttemptId,
    pub kind: BlobKind,
    pub root: BlobHash,
    /// The version number of this upload. A running task can upload the same kind of data, such as a checkpoint, several times. The
    /// number rises each time, so that a delayed request cannot replace a newer upload.
    pub sequence: u64,
    /// For an uploaded log, whether it contains all of the attempt's output.
    pub complete: bool,
}

/// The state of blob storage on one controller. Only the leader reports the contents of an S3 bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StorageStatus {
    pub controller: u64,
    /// The storage location that the controller's `--storage` flag sets; empty if the controller did not answer.
    pub location: String,
    pub used_bytes: Bytes,
    /// Space left for uploads; `None` if unlimited or unknown.
    pub available_bytes: Option<Bytes>,
    pub chunks: u64,
    /// Number of lost chunks that the latest repair pass could not restore; `None` until the first pass has finished.
    pub missing_chunks: Option<u64>,
    /// Up to 20 of the jobs to which the missing chunks belong.
    pub damaged_jobs: Vec<JobId>,
    pub error: Option<String>,
}

/// A request that a user or worker sends to blob storage.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Missing { scope: Scope, hashes: Vec<BlobHash> },
    Put { scope: Scope, chunks: Vec<bytes::Bytes> },
    Get { scope: Scope, hash: BlobHash },
    Commit(Commit),
    Downloads { worker: Uuid, attempt: AttemptId },
    Status,
    Collect { discard_uploads: bool },
    Pause { id: u64, paused: bool },
    Exchange(Exchange),
    CommitPart(Commit),
    CommitGang(GangRoots),
    Packages(PackageQuery),
}

/// A blob storage request from one controller to another.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerRequest {
    pub cluster_id: String,
    /// ID of the controller that the request is meant for. Another controller may have taken over its address.
    pub to: u64,
    /// The storage location that the sending controller's `--storage` flag sets.
    pub location: String,
    pub operation: Operation,
}

/// The blob storage operation that one controller asks another to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// Protects chunks from garbage collection on the receiving controller, and returns the hashes of those that it lacks.
    Hold {
        owner: UserName,
        hashes: Vec<BlobHash>,
        hold: ChunkHold,
    },
    /// Stores chunks on the receiving controller. If `is_repair` is set, the chunks replace lost copies, and the owner's storage
    /// quota is not enforced.
    Put {
        owner: UserName,
        chunks: Vec<bytes::Bytes>,
        is_repair: bool,
    },
    Get {
        owner: UserName,
        hash: BlobHash,
    },
    Commit(Commit),
    Status,
    Collect {
        discard_uploads: bool,
    },
    Pause {
        id: u64,
        paused: bool,
    },
    /// Asks the leader for a Raft read index. A controller that has applied the log up to that index has every acknowledged write.
    ReadIndex,
    /// Asks the leader to record in Raft that a garbage collection is starting, by incrementing the counter of collections. The
    /// reply is the Raft log index of that change.
    AdvanceEpoch,
    /// Fails unless the receiving controller has the same `--storage` setting as the sender.
    CheckLocation,
    Exchange(Exchange),
    CommitPart(Commit),
    CommitGang(GangRoots),
    Packages(PackageQuery),
    /// Tells the leader that an upload of `attempt` did not fit.
    NoRoom {
        attempt: AttemptId,
        cause: String,
    },
}

/// How to protect a stored chunk from garbage collection while no job refers to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkHold {
    /// Protects the chunk from garbage collection for a grace period, so that the upload that uses it has time to finish.
    Upload,
    /// Protects the chunk from the garbage collection that is now in progress. Used just before the chunk's upload is recorded in
    /// the cluster state.
    Commit,
    /// Ends the grace period that protects the chunk from garbage collection during an upload, because the upload is complete.
    Release,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    Done,
    /// For `put_bytes`, see [`ChunkStore::put_bytes`](super::ChunkStore::put_bytes).
    Missing {
        hashes: Vec<BlobHash>,
        put_bytes: u32,
    },
    Chunk(bytes::Bytes),
    Downloads(Downloads),
    Status {
        controllers: Vec<StorageStatus>,
    },
    LogIndex(u64),
    Board(Board),
    Packages(PackageAnswer),
}

/// Whether `error` means that an upload was refused because of a quota, a size limit or too little free disk space.
pub fn is_full(error: &ApiError) -> bool {
    lacks_room(error) || error.reason == Some(ErrorReason::OverQuota)
}

/// Whether `error` means that an upload could not be recorded, or a job submitted, because chunks are missing. Uploading the files
/// again fixes that.
pub fn is_incomplete(error: &ApiError) -> bool {
    error.reason == Some(ErrorReason::UploadIncomplete)
}

/// Whether `error` means that a Raft membership change must be retried, because stored job data is still being copied to the new
/// voters.
pub fn is_copying(error: &ApiError) -> bool {
    error.reason == Some(ErrorReason::StillCopying)
}

/// Whether `error` means that the store has no room now. A quota does not count, because an upload may never fit into it.
pub fn lacks_room(error: &ApiError) -> bool {
    error.reason == Some(ErrorReason::StorageFull)
}

pub fn over_quota(owner: &UserName, quota: impl Display, used: impl Display) -> ApiError {
    full(format!(
        "the upload exceeds {owner}'s quota of {quota}, of which {used} is used, including unfinished uploads"
    ))
    .with_reason(ErrorReason::OverQuota)
}

pub fn full(cause: impl Display) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("storage is full: {cause}"))
        .with_reason(ErrorReason::StorageFull)
}

pub fn incomplete(owner: &UserName, hash: BlobHash) -> ApiError {
    let message = format!(
        "the upload is incomplete: {owner} has no stored chunk {hash}; upload the files again"
    );
    ApiError::new(ErrorKind::Conflict, message).with_reason(ErrorReason::UploadIncomplete)
}

pub fn still_copying() -> ApiError {
    let message = "stored job data is still being copied between the controllers; `drigs storage status` shows the progress";
    ApiError::new(ErrorKind::Unavailable, message).with_reason(ErrorReason::StillCopying)
}

pub fn no_such_chunk(hash: BlobHash) -> ApiError {
    let message = format!(
        "chunk {hash} is not stored: it was deleted, or every copy is lost or corrupt; see `drigs storage status`"
    );
    ApiError::new(ErrorKind::NotFound, message)
}

pub fn unsupported() -> ApiError {
    ApiError::new(ErrorKind::Conflict, "this server stores no job data")
}

pub fn unexpected_response() -> ApiError {
    ApiError::new(ErrorKind::Internal, "bug: blob storage sent the wrong type of response")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_told_from_a_full_store_by_its_code() {
        let kinds = |error: ApiError| (is_full(&error), lacks_room(&error));
        assert_eq!(kinds(over_quota(&"ann".into(), "1M", "1M")), (true, false));
        assert_eq!(kinds(full("the disk's quota of 1M is used")), (true, true));
        assert_eq!(kinds(still_copying()), (false, false));
    }
}
