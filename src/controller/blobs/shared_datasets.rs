//! Finds the trees of a user's shared datasets that other users may download.
//!
//! A dataset can be one directory of a job's artifacts. The chunks of that tree also hold the job's other files, which are not shared.

use std::{collections::HashMap, path::Path, sync::Arc};

use futures::{TryStreamExt as _, future::ok};
use parking_lot::Mutex;

use super::{
    node::Node,
    walk::{self, Root},
};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::blob::Tree;
use drigs_core::model::{BlobHash, Dataset, DatasetSource, UserName};

/// Number of cached answers at which the cache is emptied.
const MAX_CACHED: usize = 10_000;

/// Caches whether a path selects all of a tree.
#[derive(Default)]
pub struct SharedDatasets(Mutex<HashMap<(Root, String), bool>>);

impl SharedDatasets {
    /// Returns the trees that `owner` has shared entirely. Fails if `wanted` is the root of a tree of which only a part is shared.
    pub async fn trees(
        &self,
        node: &Arc<Node>,
        owner: &UserName,
        wanted: BlobHash,
    ) -> Result<Vec<Root>, ApiError> {
        let shared: Vec<Dataset> = node.peers.replica.raft.read(|state| {
            state.all_datasets().filter(|it| it.shared && it.id.owner == *owner).cloned().collect()
        });
        let (mut trees, mut refusal) = (Vec::new(), None);
        for Dataset { id, source, .. } in shared {
            let DatasetSource::Stored { tree, path } = source else { continue };
            let root = (id.owner.clone(), tree.root);
            match self.is_whole(node, (root.clone(), path)).await {
                Ok(true) => trees.push(root),
                _ if tree.root != wanted => {}
                Ok(false) => {
                    let message = format!(
                        "dataset {id} is stored together with private artifacts, so only {owner} can download it; use it in a job, or ask {owner} to download it and create it again from that directory"
                    );
                    refusal = Some(ApiError::new(ErrorKind::Denied, message));
                }
                Err(error) => refusal = Some(error),
            }
        }
        refusal.filter(|_| trees.iter().all(|it| it.1 != wanted)).map_or(Ok(trees), Err)
    }

    async fn is_whole(&self, node: &Arc<Node>, key: (Root, String)) -> Result<bool, ApiError> {
        let cached = self.0.lock().get(&key).copied();
        if let Some(is_whole) = cached.or(key.1.is_empty().then_some(true)) {
            return Ok(is_whole);
        }
        let ((owner, root), path) = (key.0.clone(), Path::new(&key.1));
        let store = walk::reader_of(node.clone(), owner);
        let paths = Tree::open(&store, root).await?.entries().map_ok(|it| it.entry.path);
        let is_whole = paths
            .try_fold(true, |all, it| ok(all && (it.starts_with(path) || path.starts_with(&it))))
            .await?;
        let mut cache = self.0.lock();
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.insert(key, is_whole);
        Ok(is_whole)
    }
}
