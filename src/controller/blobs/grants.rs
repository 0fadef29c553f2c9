//! Serves the trees that a user may read of another user.
//!
//! All of a user's chunks are stored together, so a hash alone would also reach that user's other jobs. Small files share a chunk, so
//! a tree with [`PrivateFiles`] is served as a [`Subset`], which every controller derives in the same way.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::Path,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;

use super::{
    node::Node,
    private_files::PrivateFiles,
    quorum,
    uploaded_paths::UploadedPaths,
    walk::{self, Root},
};
use crate::{calls::replica::store_error, history::History};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::blob::{Subset, Summary, Tree};
use drigs_core::model::{BlobHash, BlobKey, BlobRef, JobId, TreeRef, is_default};
use drigs_core::state::Rejection;

/// Number of cached hashes at which the cache is emptied.
const MAX_HASHES: usize = 1 << 20;
/// The number of cached bytes that count as one hash.
const BYTES_PER_HASH: usize = 128;

/// A stored tree, and what another user does not get of it.
pub type Granted = (Root, PrivateFiles);

/// A cache of the chunks of trees. A tree never changes, so an entry is never outdated.
#[derive(Default)]
pub struct GrantedTrees(Mutex<(HashMap<Granted, Arc<Chunks>>, usize)>);

/// The chunks that another user gets of a tree.
struct Chunks {
    summary: Summary,
    stored: HashSet<BlobHash>,
    /// The chunks that only the subset has.
    derived: BTreeMap<BlobHash, Bytes>,
    /// A job whose upload is gone, if files were left out because they may be from it.
    unknown_upload: Option<JobId>,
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
        trees.extend(group.iter().map(|(key, it)| {
            ((it.owner.clone(), it.tree.root), PrivateFiles::of(&spec, key.attempt_id().task, kind))
        }));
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
            let chunks = self.chunks(node, &granted).await?;
            if let Some(job) = chunks.unknown_upload {
                let message = format!(
                    "these files are private, because the upload of job {job} is no longer stored, and any of them may be from it. Their owner can share them with `drigs dataset create NAME --from-job JOB:PATH --shared`"
                );
                return Err(ApiError::new(ErrorKind::Denied, message));
            }
            *tree = chunks.summary.tree();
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
                return quorum::read(node.clone(), granted.0.0, hash).await.map(Some);
            }
            if let Some(chunk) = chunks.derived.get(&hash) {
                return Ok(Some(chunk.clone()));
            }
        }
        Ok(None)
    }

    async fn chunks(&self, node: &Arc<Node>, granted: &Granted) -> Result<Arc<Chunks>, ApiError> {
        if let Some(cached) = self.0.lock().0.get(granted) {
            return Ok(cached.clone());
        }
        let chunks = Arc::new(Box::pin(derive(node, granted)).await?);
        let bytes: usize = chunks.derived.values().map(Bytes::len).sum();
        let (mut cache, count) =
            (self.0.lock(), chunks.stored.len() + chunks.derived.len() + bytes / BYTES_PER_HASH);
        if cache.1 + count > MAX_HASHES {
            *cache = Default::default();
        }
        cache.1 += count;
        cache.0.insert(granted.clone(), chunks.clone());
        Ok(chunks)
    }
}

async fn derive(node: &Arc<Node>, ((owner, root), private): &Granted) -> Result<Chunks, ApiError> {
    let tree = Tree::open(&walk::reader_of(node.clone(), owner.clone()), *root).await?;
    let tree = if is_default(private) { tree } else { tree.describe().await?.0 };
    let uploads = match private.uploads {
        Some((task, kind)) => Some((UploadedPaths::of(node, owner, task).await?, kind)),
        None => None,
    };
    let unknown = OnceLock::new();
    let is_private = |path: &Path| {
        private.contains(path)
            || uploads.as_ref().is_some_and(|(paths, kind)| {
                paths.contains(*kind, path).inspect_err(|job| _ = unknown.set(*job)).unwrap_or(true)
            })
    };
    let subset = if is_default(private) { None } else { tree.without(&is_private).await? };
    let unknown_upload = unknown.get().copied();
    let all = HashSet::from_iter(walk::chunks(&tree).try_concat().await?);
    let Some(Subset { summary, contents, made }) = subset else {
        return Ok(Chunks {
            summary: tree.summary(),
            stored: all,
            derived: BTreeMap::new(),
            unknown_upload,
        });
    };
    let stored = contents.iter().map(|it| it.hash).filter(|it| all.contains(it)).collect();
    Ok(Chunks { summary, stored, derived: made, unknown_upload })
}
