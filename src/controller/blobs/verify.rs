//! Checks that every chunk of a tree is durable before the cluster state refers to it.

use std::{collections::BTreeSet, sync::Arc};

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::OwnedRwLockReadGuard;

use super::{
    node::Node,
    quorum::{self, Quorum},
    walk::{self, CONCURRENT_READS},
};
use crate::api::{
    Answer, ApiError,
    blob::{ChunkHold, ChunkStore, MAX_BATCH_CHUNKS, incomplete},
};
use crate::blob::Tree;
use crate::model::{BlobHash, Bytes, TreeRef, UserName};

/// Proof that a tree is durable. Keep it until the command that refers to the tree has been proposed.
#[derive(Debug)]
pub struct Verified {
    /// The garbage collection epoch in which that command must commit.
    pub epoch: u64,
    pub tree: TreeRef,
    _commits: OwnedRwLockReadGuard<()>,
}

/// Verifies a tree on the leader. Chunks that too few controllers have are copied to the others.
pub async fn verify(
    node: &Arc<Node>,
    owner: &UserName,
    root: BlobHash,
) -> Result<Verified, ApiError> {
    let peers = &node.peers;
    peers.require_support().await?;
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
    let (mut batches, mut hashes) = (walk::chunks(&tree), BTreeSet::new());
    while let Some(mut batch) = batches.try_next().await? {
        batch.retain(|hash| hashes.insert(*hash));
        let missing = quorum.hold(batch, ChunkHold::Commit).await?;
        replicate(&quorum, missing).try_collect::<()>().await?;
    }
    let hashes = Vec::from_iter(hashes);
    for batch in hashes.chunks(MAX_BATCH_CHUNKS) {
        quorum.hold(batch.to_vec(), ChunkHold::Release).await?;
    }
    peers.check_term(term)?;
    Ok(Verified {
        epoch,
        tree: TreeRef { root, size: Bytes(tree.summary().size) },
        _commits: commits,
    })
}

/// Copies chunks from any controller to a majority of `quorum`, and yields the result for each.
pub fn replicate(
    quorum: &Quorum,
    hashes: Vec<BlobHash>,
) -> stream::BoxStream<'static, Result<(), ApiError>> {
    let quorum = quorum.clone();
    let copy = move |hash| {
        let quorum = quorum.clone();
        async move { quorum.put(vec![read(&quorum, hash).await?], true).await }.boxed()
    };
    stream::iter(hashes).map(copy).buffer_unordered(CONCURRENT_READS).boxed()
}

/// Returns a reader that reports an absent chunk as an incomplete upload, even while a minority of the controllers is down.
pub fn reader(quorum: &Quorum) -> Arc<dyn ChunkStore> {
    let quorum = quorum.clone();
    walk::reader(move |hash| read(&quorum, hash))
}

fn read(quorum: &Quorum, hash: BlobHash) -> Answer<bytes::Bytes> {
    let (node, owner) = (quorum.node.clone(), quorum.owner.clone());
    Box::pin(async move {
        let result = quorum::read(node, owner.clone(), hash).await;
        result.map_err(
            |failure| if failure.is_absent { incomplete(&owner, hash) } else { failure.error },
        )
    })
}
