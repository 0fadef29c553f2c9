//! Makes a stored tree from parts of others.

use std::{collections::BTreeSet, ops::Range, path::Path, sync::Arc};

use futures::TryStreamExt as _;

use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Entry, Progress, Sink, Tree};
use drigs_core::model::BlobHash;

/// Stores a tree with the entries of `trees` to which `place` gives a path. Of several with the same path, the first wins. Reads almost
/// no contents.
pub async fn combine(
    store: &Arc<dyn ChunkStore>,
    trees: &[Tree],
    place: &(dyn Fn(&Path) -> Option<&Path> + Sync),
) -> blob::Result<BlobHash> {
    let (mut seen, mut kept, mut chunks) = (BTreeSet::new(), Vec::new(), Vec::new());
    for tree in trees {
        let (mut entries, mut ranges) = (tree.entries(), Vec::<Range<u64>>::new());
        while let Some(listed) = entries.try_next().await? {
            let (entry, offset) = (listed.entry, listed.offset);
            if let Some(path) = place(&entry.path).map(Path::to_owned)
                && seen.insert(path.clone())
            {
                let start = ranges.pop_if(|last| last.end == offset).map_or(offset, |it| it.start);
                ranges.push(start..offset + entry.size());
                kept.push(Entry { path, ..entry });
            }
        }
        for range in ranges {
            chunks.extend(tree.reuse(range).await?);
        }
    }
    let fill = move |sink: &mut dyn Sink| sink.add_stored(&Vec::from_iter(&kept), &chunks);
    Ok(blob::upload(store, &Progress::default(), fill).await?.0.root)
}
