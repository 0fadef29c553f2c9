//! Serves the trees that a user may read of another user.
//!
//! All of a user's chunks are stored together, so a hash alone would also reach that user's other jobs. Small files share a chunk, so
//! a tree with [`PrivateFiles`] is served as a [`Subset`], which every controller derives in the same way.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;

use super::{
    node::Node,
    private_files::PrivateFiles,
    quorum,
    walk::{self, Root},
};
use crate::{calls::replica::store_error, history::History};
use drigs_client::api::ApiError;
use drigs_client::blob::{Subset, Summary, Tree};
use drigs_core::model::{self, BlobHash, BlobKey, BlobRef, TreeRef, is_default};
use drigs_core::state::Rejection;

/// Number of cached hashes at which the cache is emptied.
const MAX_HASHES: usize = 1 << 20;

/// A stored tree, and what another user does not get of it.
pub type Granted = (Root, PrivateFiles);

/// A cache of the chunks of trees. A tree never changes, so an entry is never outdated.
#[derive(Default)]
pub struct GrantedTrees(Mutex<(HashMap<Granted, Arc<Chunks>>, usize)>);

/// The chunks that another user gets of a tree.
struct Chunks {
    summary: Summary,
    stored: HashSet<BlobHash>,
    /// The few chunks that only the subset has. Each is derived again when it is read.
    derived: HashSet<BlobHash>,
}

/// Returns what the readers of their jobs get of these uploads, in the same order.
pub async fn of_uploads(
    node: &Node,
    uploads: &[(BlobKey, BlobRef)],
) -> Result<Vec<Granted>, ApiError> {
    let (raft, mut trees) = (&node.peers.replica.raft, Vec::new());
    for group in
        Vec::from_iter(uploads.chunk_by(|(a, _), (b, _)| (a.job, a.kind) == (b.job, b.kind)))
    {
        let BlobKey { job, kind, .. } = group[0].0;
        let spec = match raft.read(|state| Some(state.jobs.get(&job)?.spec.clone())) {
            Some(spec) => spec,
            None => {
                let archived = History::new(raft).job(job).await.map_err(store_error)?;
                archived.ok_or(Rejection::UnknownJob(job))?.spec
            }
        };
        let private = PrivateFiles::of(&spec, kind);
        trees.extend(
            group.iter().map(|(_, it)| ((it.owner.clone(), it.tree.root), private.clone())),
        );
    }
    Ok(trees)
}

impl GrantedTrees {
    /// Replaces the reference to a stored tree by the one that another user can read.
    pub async fn restrict(
        &self,
        node: &Arc<Node>,
        granted: Granted,
        tree: &mut TreeRef,
    ) -> Result<(), ApiError> {
        if !is_default(&granted.1) {
            let Summary { root, size, .. } = self.chunks(node, &granted).await?.summary;
            *tree = TreeRef { root, size: model::Bytes(size) };
        }
        Ok(())
    }

    /// Reads the chunk `hash`, if one of `trees` has it.
    pub async fn read(
        &self,
        node: &Arc<Node>,
        mut trees: Vec<Granted>,
        hash: BlobHash,
    ) -> Result<Option<Bytes>, ApiError> {
        // A download starts at the root, and then stays in that tree, so the other trees need not be read for it.
        trees.sort_by_cached_key(|it| (it.0.1 != hash, !self.0.lock().0.contains_key(it)));
        for granted in trees {
            let chunks = self.chunks(node, &granted).await?;
            if chunks.stored.contains(&hash) {
                return Ok(Some(
                    quorum::read(node.clone(), granted.0.0, hash).await.map_err(|it| it.error)?,
                ));
            }
            if chunks.derived.contains(&hash) {
                return Ok(open(node, &granted).await?.1.and_then(|mut it| it.made.remove(&hash)));
            }
        }
        Ok(None)
    }

    async fn chunks(&self, node: &Arc<Node>, granted: &Granted) -> Result<Arc<Chunks>, ApiError> {
        if let Some(cached) = self.0.lock().0.get(granted) {
            return Ok(cached.clone());
        }
        let (tree, subset) = open(node, granted).await?;
        let all = HashSet::from_iter(walk::chunks(&tree).try_concat().await?);
        let chunks = Arc::new(match subset {
            None => Chunks { summary: tree.summary(), stored: all, derived: HashSet::new() },
            Some(Subset { summary, contents, made }) => {
                let hashes = contents.iter().map(|it| it.hash).chain(made.into_keys());
                let (stored, derived) = hashes.partition(|it| all.contains(it));
                Chunks { summary, stored, derived }
            }
        });
        let (mut cache, count) = (self.0.lock(), chunks.stored.len() + chunks.derived.len());
        if cache.1 + count > MAX_HASHES {
            *cache = Default::default();
        }
        cache.1 += count;
        cache.0.insert(granted.clone(), chunks.clone());
        Ok(chunks)
    }
}

async fn open(
    node: &Arc<Node>,
    ((owner, root), private): &Granted,
) -> Result<(Tree, Option<Subset>), ApiError> {
    let tree = Tree::open(&walk::reader_of(node.clone(), owner.clone()), *root).await?;
    let subset =
        if is_default(private) { None } else { tree.without(&|it| private.contains(it)).await? };
    Ok((tree, subset))
}
