//! References to job data in the blob store. The replicated state holds only these references, never the data.

use std::{array::TryFromSliceError, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::{
    AttemptId, Bytes, Epoch, JobId, ParseIdError, TaskId, Timestamp, UserName, WorkerId, is_default,
};

/// The BLAKE3 hash that identifies a chunk (a piece of stored data) in the content-addressed blob store.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Debug,
)]
#[serde(try_from = "String", into = "String")]
#[debug("BlobHash({self})")]
pub struct BlobHash(pub [u8; 32]);

/// Identifies a tree: a snapshot of a directory in the blob store. Its text form is `HASH:SIZE`.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[display("{root}:{}", self.size.0)]
pub struct TreeRef {
    pub root: BlobHash,
    /// Total size of the files in the snapshot.
    pub size: Bytes,
}

named_enum! {
    /// The kinds of data that are stored for a job.
    pub enum BlobKind {
        /// The upload from `drigs submit --files`.
        Files = "files",
        Artifacts = "artifacts",
        Checkpoint = "checkpoint",
        Log = "log",
        /// An attempt's output files, if they were stored after the fact.
        Output = "output",
    }
}

/// Identifies one upload: a job's submitted files, or an attempt's artifacts, checkpoint or log from one node. Task, attempt and
/// node are zero for the submitted files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobKey {
    pub job: JobId,
    pub kind: BlobKind,
    pub task: u32,
    pub attempt: u32,
    pub node: u32,
}

/// The record of one upload to the blob store. Garbage collection keeps the uploaded data while this record exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRef {
    pub owner: UserName,
    pub tree: TreeRef,
    /// Time at which the upload was committed.
    pub at: Timestamp,
    /// The upload's version, chosen by the worker. A delayed commit cannot replace a higher version.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sequence: u64,
    /// For a log, whether it includes the end of the attempt's output. For output files, whether it has all of them. For a snapshot,
    /// whether it has the files with which the task's last attempt ended.
    #[serde(default, skip_serializing_if = "is_default")]
    pub complete: bool,
    /// Whether the job that owns this upload is a job array. It is stored here because the job's own record may no longer be in
    /// memory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub array: bool,
    /// The worker that uploaded these artifacts or checkpoints, and so probably has them in its cache.
    #[serde(default, skip_serializing_if = "is_default")]
    pub worker: Option<WorkerId>,
}

/// A request to record that an attempt has uploaded data to the blob store. The leader has verified that the data is durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobCommit {
    pub attempt: AttemptId,
    pub worker: WorkerId,
    pub epoch: Epoch,
    pub kind: BlobKind,
    pub tree: TreeRef,
    /// The upload's version. The commit has no effect if a higher version is already stored.
    pub sequence: u64,
    /// See [`BlobRef::complete`].
    pub complete: bool,
    /// The number of garbage collections that had started when the leader verified that the uploaded data exists. The upload's
    /// commit is rejected if another collection has started since, because it may have deleted that data.
    pub gc_epoch: u64,
}

/// A request to record the snapshot or the artifacts of a gang, which have a tree for each node. A snapshot replaces all trees of the
/// task's previous one. Artifacts replace those of the same attempt and nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GangCommit {
    pub attempt: AttemptId,
    pub worker: WorkerId,
    pub epoch: Epoch,
    pub kind: BlobKind,
    pub trees: Vec<NodeTree>,
    /// Counts the attempt's commits of this kind from 1. The trees derive from those of the previous commit, so any other number is
    /// rejected.
    pub sequence: u64,
    /// See [`BlobCommit::gc_epoch`].
    pub gc_epoch: u64,
    /// Becomes [`BlobRef::complete`].
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub is_final: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTree {
    pub node: u32,
    pub tree: TreeRef,
}

/// A Raft command that changes the records of what jobs have uploaded to the blob store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobChange {
    Commit(BlobCommit),
    /// Deletes a finished job's uploads of one kind (such as artifacts or logs), or of all kinds. One such command deletes at most
    /// 10,000 uploads.
    Delete {
        job: JobId,
        kind: Option<BlobKind>,
    },
    /// Deletes up to 10,000 of a finished job's uploads if the period for which job data is kept has passed. Otherwise does
    /// nothing.
    Expire {
        job: JobId,
    },
    /// Starts a garbage collection of the blob store by incrementing the counter of collections. The command is rejected unless
    /// `from` equals the counter's current value.
    AdvanceGcEpoch {
        from: u64,
    },
    /// Records a node's [part](BlobKey::part).
    CommitPart(BlobCommit),
    CommitGang(GangCommit),
    Attach(LateUpload),
    /// Says why a job still [awaits](crate::model::OutputState::awaited) output files.
    Await {
        job: JobId,
        reason: String,
    },
    /// Ends that wait, and gives the job its own references to what it resumes from.
    Provide {
        job: JobId,
        copies: Vec<BlobCopy>,
        warning: Option<String>,
        /// See [`OutputState::output_inputs`](crate::model::OutputState::output_inputs).
        #[serde(default, skip_serializing_if = "is_default")]
        output_inputs: Vec<JobId>,
    },
    /// Fails a job that cannot get the output files that it awaits.
    Refuse {
        job: JobId,
        reason: String,
    },
    /// Records that the quota or the store has no room for a running attempt's snapshot.
    NoRoom {
        attempt: AttemptId,
        cause: String,
    },
    /// Lets a job start before the output files that it awaits are stored, but only on the `worker` where `attempt` has left them.
    /// The next [`Await`](Self::Await) ends that.
    StartEarly {
        job: JobId,
        attempt: AttemptId,
        worker: WorkerId,
    },
}

/// A request to record the output files or artifacts of an attempt that has ended. The leader has verified the data and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateUpload {
    pub key: BlobKey,
    pub owner: UserName,
    pub tree: TreeRef,
    /// See [`BlobRef::complete`].
    pub complete: bool,
    /// See [`BlobRef::array`].
    pub array: bool,
    /// See [`BlobCommit::gc_epoch`].
    pub gc_epoch: u64,
}

/// Gives a task the upload `from`, as the snapshot or the output files that its attempt 0 has stored on `node`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobCopy {
    pub from: BlobKey,
    pub task: u32,
    pub node: u32,
}

/// The stored data that a worker downloads before it starts an attempt, in addition to the job's own files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Downloads {
    pub inputs: Vec<InputTree>,
    /// The trees of the snapshot from which the task resumes. That of this worker's node comes first, and the others follow in
    /// node order.
    pub checkpoints: Vec<TreeRef>,
    /// The output files of the job that the task resumes, in the same order.
    pub outputs: Vec<TreeRef>,
    /// While those are not stored, the attempt that has left them on this worker.
    pub local_output: Option<AttemptId>,
    /// The upload with which that job wrote them, if it is stored.
    pub original_files: Option<TreeRef>,
    /// Whether `checkpoints` come from that job too.
    pub has_copied_checkpoints: bool,
    /// Whether an earlier attempt of this task has left output files on its worker.
    pub has_earlier_output: bool,
}

/// Artifacts from one task and node of another job, to be downloaded as an input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputTree {
    pub job: JobId,
    pub tree: TreeRef,
    /// The file or directory to download. `None` selects all artifacts.
    pub path: Option<String>,
    /// The directory to download into, relative to the job's working directory.
    pub directory: String,
}

impl BlobHash {
    pub fn of(bytes: &[u8]) -> BlobHash {
        BlobHash(blake3::hash(bytes).into())
    }
}

impl TryFrom<&[u8]> for BlobHash {
    type Error = TryFromSliceError;

    fn try_from(bytes: &[u8]) -> Result<Self, Self::Error> {
        bytes.try_into().map(BlobHash)
    }
}

impl fmt::Display for BlobHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&blake3::Hash::from(self.0).to_hex())
    }
}

impl FromStr for BlobHash {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let expected = "a hash (64 hexadecimal digits)";
        let hash = blake3::Hash::from_hex(text).map(|hash| BlobHash(hash.into()));
        hash.map_err(|_| ParseIdError { text: text.to_owned(), expected })
    }
}

string_conversions!(BlobHash);

impl FromStr for TreeRef {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let tree = text.split_once(':').and_then(|(root, size)| {
            Some(TreeRef { root: root.parse().ok()?, size: Bytes(size.parse().ok()?) })
        });
        let expected = "HASH:SIZE, as returned by a file upload (POST /v1/files)";
        tree.ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
}

impl BlobKey {
    /// The node of the [copy](BlobCopy) that is a task's [`original_files`](Downloads::original_files).
    pub const ORIGINAL_FILES: u32 = u32::MAX;

    pub fn new(kind: BlobKind, AttemptId { task, number }: AttemptId, node: u32) -> BlobKey {
        BlobKey { job: task.job, kind, task: task.index, attempt: number, node }
    }

    /// Returns the key of the files that were submitted with `job`.
    pub fn files(job: JobId) -> BlobKey {
        BlobKey { job, kind: BlobKind::Files, task: 0, attempt: 0, node: 0 }
    }

    /// Returns the key of the [times](crate::model::Remote::file_times) of those files.
    pub fn file_times(job: JobId) -> BlobKey {
        BlobKey { node: 1, ..BlobKey::files(job) }
    }

    /// Returns the key of a *part*: what a node of a gang contributes to the attempt's last snapshot or to its artifacts. It is kept
    /// until the attempt ends, so that the node need not wait for the others. Returns `None` for any other `kind`.
    ///
    /// Parts use keys that the submitted files leave free, so no query for checkpoints or artifacts finds them.
    pub fn part(kind: BlobKind, attempt: AttemptId, node: u32) -> Option<BlobKey> {
        let slot = [BlobKind::Artifacts, BlobKind::Checkpoint].iter().position(|it| *it == kind)?;
        Some(BlobKey::new(BlobKind::Files, attempt, 2 * node + slot as u32))
    }

    pub fn is_part(&self) -> bool {
        self.kind == BlobKind::Files && self.attempt > 0
    }

    /// Whether this is a [copy](BlobCopy), which only the task's worker reads.
    pub fn is_output_copy(&self) -> bool {
        self.kind == BlobKind::Output && self.attempt == 0
    }

    /// Returns the key of an attempt's results from a source that was named after its start. They count as a log. Attempt 0 of the first
    /// task has only that source.
    pub fn named_results(attempt: AttemptId) -> BlobKey {
        BlobKey::new(BlobKind::Log, attempt, u32::MAX)
    }

    pub fn is_named_results(&self) -> bool {
        *self == BlobKey::named_results(self.attempt_id())
    }

    pub fn attempt_id(&self) -> AttemptId {
        AttemptId { task: TaskId { job: self.job, index: self.task }, number: self.attempt }
    }
}

fn yes() -> bool {
    true
}
