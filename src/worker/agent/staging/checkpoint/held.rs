//! Carries the [held](super::select::Choice::held) files over from the stored snapshot to the next.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::SystemTime,
};

use futures::TryStreamExt as _;

use super::manifest::Manifest;
use drigs_client::blob::{self, ChunkRef, Entry, Kind, Tree};
use drigs_core::model::Sort as _;

pub struct Held {
    pub entry: Entry,
    pub chunks: Vec<ChunkRef>,
    pub attributes: (SystemTime, u32),
}

/// Returns what `tree` has at and below `paths`, and adds its checkpoints among those to `manifest`.
pub async fn find(
    tree: &Tree,
    paths: &BTreeSet<PathBuf>,
    manifest: &mut Manifest,
) -> blob::Result<Vec<Held>> {
    let (old, mut entries, mut found) = (Manifest::read(tree).await?, tree.entries(), Vec::new());
    let mut attributes = old.attributes.iter().chain(&old.output_attributes).copied();
    while let Some(listed) = entries.try_next().await? {
        let (entry, offset) = (listed.entry, listed.offset);
        if matches!(entry.kind, Kind::Symlink { .. }) {
            continue;
        }
        // Snapshots of older workers have no attributes.
        let attributes = attributes.next().unwrap_or((SystemTime::UNIX_EPOCH, 0o600));
        if entry.path.ancestors().any(|it| paths.contains(it)) {
            found.push(Held {
                chunks: tree.reuse(offset..offset + entry.size()).await?,
                entry,
                attributes,
            });
        }
    }
    manifest
        .entries
        .extend(old.entries.into_iter().filter(|(name, _)| paths.contains(Path::new(name))));
    manifest.entries.order_by_key(|it| it.1);
    manifest
        .links
        .extend(old.links.into_iter().filter(|(name, _)| paths.contains(Path::new(name))));
    Ok(found)
}
