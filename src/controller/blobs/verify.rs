//! Checks that every chunk of an uploaded directory tree is stored durably before the cluster state refers to the tree.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::Shared, stream};
use parking_lot::Mutex;
use tokio::sync::OwnedRwLockReadGuard;
use tokio_util::task::AbortOnDropHandle;

use super::{
    node::Node,
    quorum::{self, Quorum},
    walk::{self, CONCURRENT_READS, Root},
};
use drigs_client::api::{
    Answer, ApiError, ErrorKind,
    blob::{ChunkHold, ChunkStore, MAX_BATCH_CHUNKS, incomplete},
};
use drigs_client::blob::Tree;
use drigs_core::model::{BlobHash, Bytes, TreeRef, UserName};
use drigs_core::state::Rejection;

/// Proof that an uploaded directory tree is stored durably. Keep it until the Raft command that records the upload has been
/// proposed.
#[derive(Clone, derive_more::Debug)]
#[debug("Verified({tree} in epoch {epoch})")]
pub struct Verified {
    /// The number of garbage collections that had started in the cluster when the upload was verified. If the number has changed by
    /// the time the upload is committed in Raft, the commit is rejected, because a collection may have deleted some of its chunks.
    pub epoch: u64,
    pub tree: TreeRef,
    /// A lock guard that keeps garbage collection from starting until the upload is committed. If the upload was verified in the
    /// background and no submit request collects the result in time, the guard is released early.
    commits: Arc<Mutex<Option<OwnedRwLockReadGuard<()>>>>,
    quorum: Quorum,
    hashes: Arc<[BlobHash]>,
}

/// Checks that the uploaded files of submitted jobs are stored durably. A large upload can take longer to check than the submit
/// request's timeout, so the check continues in the background, and the client's retry gets the result.
#[derive(Default)]
pub struct SubmissionVerifier(Mutex<BTreeMap<Upload, Verification>>);

/// A tree, and the size that it may have.
type Upload = (Root, Bytes);

struct Verification {
    requested_at: Instant,
    result: Shared<Answer<Verified>>,
    _task: AbortOnDropHandle<()>,
}

const MAX_VERIFICATIONS: usize = 1024;
/// The background check of a job's uploaded files is dropped if the client does not retry its submission within this time.
const MAX_IDLE: Duration = Duration::from_secs(60);
/// How long garbage collection stays blocked after a job's uploaded files were verified in the background. This gives the client,
/// whose submit request may have timed out, a chance to retry before a collection invalidates the result.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of batches of chunk hashes in one request that asks a controller which chunks it has. A batch has at most 1,025 hashes.
const BATCHES_PER_REQUEST: usize = 3;

impl Verified {
    /// Tells the controllers, in the background, that an upload is complete. Call it after the upload is committed in Raft.
    ///
    /// The controllers protect the chunks of an unfinished upload from garbage collection for a grace period. This call ends the
    /// protection, so that deleting the upload frees its space at once. If the call fails, the chunks are merely kept longer.
    pub fn finish_upload(self) {
        let Verified { quorum, hashes, .. } = self;
        drigs_client::spawn(tokio::time::timeout(MAX_IDLE, async move {
            for batch in hashes.chunks(MAX_BATCH_CHUNKS) {
                let _ = quorum.hold(batch.to_vec(), ChunkHold::Release).await;
            }
        }));
    }
}

impl SubmissionVerifier {
    pub async fn verify(&self, node: &Arc<Node>, upload: Upload) -> Result<Verified, ApiError> {
        let pending = self.join(node, &upload)?;
        let result = pending.clone().await;
        self.0.lock().retain(|_, it| !it.result.ptr_eq(&pending));
        result
    }

    fn join(
        &self,
        node: &Arc<Node>,
        upload: &Upload,
    ) -> Result<Shared<Answer<Verified>>, ApiError> {
        let mut running = self.0.lock();
        running.retain(|_, it| it.requested_at.elapsed() < MAX_IDLE);
        if running.len() >= MAX_VERIFICATIONS && !running.contains_key(upload) {
            return Err(ApiError::new(
                ErrorKind::Overloaded,
                "too many uploads are being verified; retry later",
            ));
        }
        let verification = running
            .entry(upload.clone())
            .or_insert_with(|| Verification::start(node.clone(), upload.clone()));
        verification.requested_at = Instant::now();
        Ok(verification.result.clone())
    }
}

impl Verification {
    fn start(node: Arc<Node>, ((owner, root), limit): Upload) -> Verification {
        let result = async move { verify_within(&node, &owner, root, limit).await };
        let result = result.boxed().shared();
        let pending = result.clone();
        let task = drigs_client::spawn(async move {
            let Ok(verified) = pending.await else { return };
            tokio::time::sleep(PICKUP_TIMEOUT).await;
            *verified.commits.lock() = None;
        });
        Verification { requested_at: Instant::now(), result, _task: AbortOnDropHandle::new(task) }
    }
}

/// Checks on the leader that all chunks of an uploaded directory tree are stored durably. Chunks that too few controllers have are
/// copied to the others.
pub async fn verify(
    node: &Arc<Node>,
    owner: &UserName,
    root: BlobHash,
) -> Result<Verified, ApiError> {
    verify_within(node, owner, root, Bytes(u64::MAX)).await
}

/// Like [`verify`], for trees that one command commits. A garbage collection that waits for the lock would block a second attempt to take
/// it, so only the last tree keeps its guard. The first has the oldest epoch.
pub async fn verify_all(
    node: &Arc<Node>,
    owner: &UserName,
    roots: &[BlobHash],
) -> Result<Vec<Verified>, ApiError> {
    let mut all = Vec::<Verified>::new();
    for root in roots {
        all.last().inspect(|it| *it.commits.lock() = None);
        all.push(verify(node, owner, *root).await?);
    }
    Ok(all)
}

/// Like [`verify`], but refuses a tree that is larger than `limit` before its chunks are listed.
async fn verify_within(
    node: &Arc<Node>,
    owner: &UserName,
    root: BlobHash,
    limit: Bytes,
) -> Result<Verified, ApiError> {
    let peers = &node.peers;
    peers.require_floor().await?;
    let term = peers.own_term()?;
    if node.config.bucket.is_some() {
        // Opening the bucket starts a new epoch.
        node.primary().await?;
    }
    let commits = peers.commits.clone().read_owned().await;
    // The epoch must be read before any chunk is held.
    let epoch = peers.replica.raft.read(|state| state.counters.gc_epoch);
    let quorum = Quorum::new(node, owner.clone(), peers.voters())?;
    let tree = Tree::open(&reader(&quorum), root).await?;
    let size = Bytes(tree.summary().size);
    if size > limit {
        return Err(Rejection::FilesTooLarge { size, limit }.into());
    }
    let (mut batches, mut hashes) =
        (walk::chunks(&tree).chunks(BATCHES_PER_REQUEST).boxed(), BTreeSet::new());
    while let Some(parts) = batches.next().await {
        let mut batch = parts.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
        batch.retain(|hash| hashes.insert(*hash));
        let missing = quorum.hold(batch, ChunkHold::Commit).await?;
        replicate(&quorum, missing).try_collect::<()>().await?;
    }
    peers.check_term(term)?;
    Ok(Verified {
        epoch,
        tree: tree.summary().tree(),
        commits: Arc::new(Mutex::new(Some(commits))),
        quorum,
        hashes: hashes.into_iter().collect(),
    })
}

/// Reads each listed chunk from any controller that has it, and writes it to a majority of the controllers. Yields one result per
/// chunk.
pub fn replicate(
    quorum: &Quorum,
    hashes: Vec<BlobHash>,
) -> stream::BoxStream<'static, Result<(), ApiError>> {
    let quorum = quorum.clone();
    let copy = move |hash| {
        let quorum = quorum.clone();
        async move { quorum.write(vec![read(&quorum, hash).await?], true).await }.boxed()
    };
    stream::iter(hashes).map(copy).buffer_unordered(CONCURRENT_READS).boxed()
}

/// Returns a read-only chunk store for verifying uploads. If at least half of the voting controllers reply that they lack a chunk,
/// no majority can have it. The read then fails with an "incomplete upload" error, even if the other controllers are down.
pub fn reader(quorum: &Quorum) -> Arc<dyn ChunkStore> {
    let quorum = quorum.clone();
    walk::reader(move |hash| read(&quorum, hash))
}

fn read(quorum: &Quorum, hash: BlobHash) -> Answer<bytes::Bytes> {
    let (node, owner) = (quorum.node.clone(), quorum.owner.clone());
    Box::pin(async move {
        let result = quorum::find(&node, &owner, hash).await;
        result.map_err(
            |failure| if failure.is_absent { incomplete(&owner, hash) } else { failure.error },
        )
    })
}
