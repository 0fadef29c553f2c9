//! The parts of a download that only a [preparation](drigs_core::model::AttemptId::is_preparation) has.

use std::{path::Path, sync::Arc};

use futures::TryStreamExt as _;

use crate::data::{attempt_dir::DataDir, datasets};
use crate::system::space::Space;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Tree};
use drigs_core::model::{InputTree, JobSpec};

/// Whether the job's files and missing datasets leave half of the spare disk space to the running jobs. Blocks.
pub fn has_room(dir: &DataDir, spec: &JobSpec) -> bool {
    let all = spec.project().datasets.iter().flat_map(|it| &it.resolved);
    let missing =
        all.filter(|it| datasets::entry(dir, it).is_some_and(|it| it.completed_at().is_none()));
    let trees = missing.filter_map(|it| it.tree()).chain(spec.remote().files);
    trees.map(|it| it.size.0).sum::<u64>() < Space::spare_bytes(dir.root()) / 2
}

/// Reads up to `limit` bytes of `trees` through the cache `store`. More would evict the first, which the job reads first.
pub async fn read(
    store: &Arc<dyn ChunkStore>,
    trees: &[InputTree],
    mut limit: u64,
) -> blob::Result<()> {
    for InputTree { tree, path, .. } in trees {
        let tree = Tree::open(store, tree.root).await?;
        let range = match tree.select(Path::new(path.as_deref().unwrap_or_default())).await {
            // Another node of the job may have stored the path.
            Err(blob::Error::NotFound(_)) => continue,
            selected => selected?.range,
        };
        let length = limit.min(range.end - range.start);
        limit -= length;
        let mut pieces = tree.read(range.start..range.start + length);
        while pieces.try_next().await?.is_some() {}
    }
    Ok(())
}
