//! Writes a cluster backup together with the stored job data that it refers to. This runs in the `drigs cluster backup` process.

use std::{collections::BTreeSet, fs::File, io, io::Write, path::Path, sync::Arc};

use futures::{StreamExt as _, stream};

use super::walk::{self, CONCURRENT_READS};
use crate::store::{
    backup,
    backup_blobs::{DIRECTORY, Namespace, Writer},
};
use drigs_client::api::{
    ApiError, ErrorKind,
    blob::{ChunkStore, Scope, no_such_chunk},
    offline::ChunkSource,
};
use drigs_core::model::{BlobHash, UserName};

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
    for (owner, root) in roots {
        let (namespace, store) = (Namespace::of(&owner), open(&source, owner));
        let (mut batches, mut is_complete) = (walk::chunks_at(store.clone(), root), true);
        while let Some(batch) = batches.next().await {
            let batch = if_stored(batch)?;
            is_complete &= batch.is_some();
            let hashes: BTreeSet<_> = batch
                .into_iter()
                .flatten()
                .filter(|hash| !written.contains(&(namespace, *hash)))
                .collect();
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

fn open(source: &ChunkSource, owner: UserName) -> Arc<dyn ChunkStore> {
    let dir = match source {
        ChunkSource::Cluster(blobs) => return blobs.chunks(Scope::User(Some(owner))),
        ChunkSource::DataDir(dir) => dir.join(DIRECTORY),
    };
    walk::reader(move |hash| {
        let path = dir.join(Namespace::of(&owner).path(hash));
        Box::pin(async move {
            match tokio::fs::read(&path).await {
                Ok(chunk) if BlobHash::of(&chunk) == hash => Ok(chunk.into()),
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ApiError::new(
                    ErrorKind::Internal,
                    format!("cannot read {}: {error}", path.display()),
                )),
                Ok(_) | Err(_) => Err(no_such_chunk(hash)),
            }
        })
    })
}
