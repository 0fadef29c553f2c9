//! Finds the chunks that belong to the trees which a user may read of another user.
//!
//! All of a user's chunks are stored together, so a hash alone would also reach that user's other jobs.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use futures::TryStreamExt as _;
use parking_lot::Mutex;

use super::{
    node::Node,
    walk::{self, Root},
};
use drigs_client::api::ApiError;
use drigs_core::model::{BlobHash, UserName};

/// Number of cached hashes at which the cache is emptied.
const MAX_HASHES: usize = 1 << 20;

/// A cache of the chunks of trees. A tree never changes, so an entry is never outdated.
#[derive(Default)]
pub struct TreeChunks(Mutex<(HashMap<Root, HashSet<BlobHash>>, usize)>);

impl TreeChunks {
    /// Returns the owner of a tree among `trees` that has the chunk `hash`.
    pub async fn owner(
        &self,
        node: &Arc<Node>,
        mut trees: Vec<Root>,
        hash: BlobHash,
    ) -> Result<Option<UserName>, ApiError> {
        // A download starts at the root, so the other trees need not be read for it.
        if let Some(first) = trees.iter().position(|it| it.1 == hash) {
            trees = vec![trees.swap_remove(first)];
        }
        let mut unknown = Vec::new();
        for tree in trees {
            match self.0.lock().0.get(&tree).map(|it| it.contains(&hash)) {
                Some(true) => return Ok(Some(tree.0)),
                Some(false) => {}
                None => unknown.push(tree),
            }
        }
        for tree in unknown {
            let chunks = read(node, &tree).await?;
            let owner = chunks.contains(&hash).then(|| tree.0.clone());
            self.insert(tree, chunks);
            if owner.is_some() {
                return Ok(owner);
            }
        }
        Ok(None)
    }

    fn insert(&self, tree: Root, chunks: HashSet<BlobHash>) {
        let mut cache = self.0.lock();
        if cache.1 + chunks.len() > MAX_HASHES {
            *cache = Default::default();
        }
        cache.1 += chunks.len();
        cache.0.insert(tree, chunks);
    }
}

async fn read(node: &Arc<Node>, (owner, root): &Root) -> Result<HashSet<BlobHash>, ApiError> {
    let store = walk::reader_of(node.clone(), owner.clone());
    let chunks = walk::chunks_at(store, *root).try_concat().await?;
    Ok(chunks.into_iter().chain([*root]).collect())
}
