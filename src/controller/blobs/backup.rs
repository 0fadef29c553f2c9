//! Writes a cluster backup together with the stored job data that it refers to. This runs in the `drigs cluster backup` process.

use std::{collections::BTreeSet, fs::File, io, io::Write, path::Path, sync::Arc};

use futures::{StreamExt as _, stream};

use super::{
    backend::Backend,
    search::PackSearch,
    walk::{self, CONCURRENT_READS},
};
use crate::store::{
    backup,
    backup_blobs::{DIRECTORY, Namespace, Writer},
};
use drigs_client::api::{
    ApiError, ErrorKind,
    blob::{ChunkStore, Scope, no_such_chunk},
    offline::ChunkSource,
};
use drigs_core::model::{BlobHash, Collect as _, UserName};

/// Writes the state backup file `state` to `out`, followed by the chunks of job data that it refers to. Returns the number of
/// stored directory trees that are incomplete because a chunk is lost.
pub async fn write(state: &Path, source: ChunkSource, out: &mut dyn Write) -> anyhow::Result<u64> {
    let roots = backup::blob_roots(state)?;
    let mut state = File::open(state)?;
    if roots.is_empty() {
        io::copy(&mut state, out)?;
        return Ok(0);
    }
    let mut writer = Writer::new(&mut state, out)?;
    let (mut written, mut incomplete_trees) = (BTreeSet::new(), 0);
    let packs = Arc::new(PackSearch::default());
    for (owner, root) in roots {
        let (namespace, store) = (Namespace::of(&owner), open(&source, owner, &packs));
        let (mut batches, mut is_complete) = (walk::chunks_at(store.clone(), root), true);
        while let Some(batch) = batches.next().await {
            let batch = if_stored(batch)?;
            is_complete &= batch.is_some();
            let hashes = batch
                .into_iter()
                .flatten()
                .filter(|hash| !written.contains(&(namespace, *hash)))
                .into_set();
            let chunks =
                stream::iter(&hashes).map(|hash| store.get(*hash)).buffered(CONCURRENT_READS);
            let mut chunks = chunks.zip(stream::iter(&hashes));
            while let Some((chunk, hash)) = chunks.next().await {
                let Some(chunk) = if_stored(chunk)? else {
                    is_complete = false;
                    continue;
                };
                writer.add(namespace, &chunk)?;
                written.insert((namespace, *hash));
            }
        }
        incomplete_trees += u64::from(!is_complete);
    }
    Ok(writer.finish(incomplete_trees)?.incomplete_trees)
}

/// Turns a `NotFound` error into `None`, so that one lost chunk does not fail the whole backup.
fn if_stored<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn open(source: &ChunkSource, owner: UserName, packs: &Arc<PackSearch>) -> Arc<dyn ChunkStore> {
    let dir = match source {
        ChunkSource::Cluster(blobs) => return blobs.chunks(Scope::User(Some(owner))),
        ChunkSource::DataDir(dir) => dir.join(DIRECTORY),
    };
    let (namespace, packs) = (Namespace::of(&owner), packs.clone());
    walk::reader(move |hash| {
        let (dir, packs) = (dir.clone(), packs.clone());
        Box::pin(async move {
            let path = dir.join(namespace.path(hash));
            match tokio::fs::read(&path).await {
                Ok(chunk) if BlobHash::of(&chunk) == hash => return Ok(chunk.into()),
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    let message = format!("cannot read {}: {error}", path.display());
                    return Err(ApiError::new(ErrorKind::Internal, message));
                }
                Ok(_) | Err(_) if !dir.is_dir() => return Err(no_such_chunk(hash)),
                Ok(_) | Err(_) => {}
            }
            let (backend, key) = (Backend::read_only(&dir)?, (namespace, hash));
            match packs.read(&backend, key).await? {
                Some(chunk) => Ok(chunk),
                None => packs.search(&backend, key).await?.ok_or_else(|| no_such_chunk(hash)),
            }
        })
    })
}
