//! Lists the stored directory trees (job files, artifacts, checkpoints and logs) that the cluster state refers to, and the chunks
//! that make up each tree.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream::BoxStream};

use super::{node::Node, quorum};
use drigs_client::api::{
    Answer, ApiError, ErrorKind,
    blob::{Blobs, ChunkStore, Request, Response, Scope},
};
use drigs_client::blob::Tree;
use drigs_core::model::{BlobHash, UserName};
use drigs_core::state::State;

/// Identifies a stored directory tree by its owner and the hash of its root chunk.
pub type Root = (UserName, BlobHash);

/// Number of chunks that are read at a time.
pub const CONCURRENT_READS: usize = 8;

pub fn roots(state: &State) -> Vec<Root> {
    state.blob_roots().map(|(owner, tree)| (owner.clone(), tree.root)).collect()
}

/// Streams the hashes of all chunks of a stored directory tree, in batches. An unreadable part of the tree yields an error, and the
/// stream then continues.
pub fn chunks(tree: &Tree) -> BoxStream<'static, Result<Vec<BlobHash>, ApiError>> {
    let hashes = |batch: Vec<(BlobHash, u32)>| batch.into_iter().map(|(hash, _)| hash).collect();
    tree.chunks().map_ok(hashes).map_err(ApiError::from).boxed()
}

/// Streams the hashes of all chunks of a stored directory tree like [`chunks`], given only the hash of the tree's root chunk.
pub fn chunks_at(
    store: Arc<dyn ChunkStore>,
    root: BlobHash,
) -> BoxStream<'static, Result<Vec<BlobHash>, ApiError>> {
    let opening = async move { Ok::<_, ApiError>(chunks(&Tree::open(&store, root).await?)) };
    opening.try_flatten_stream().boxed()
}

/// Returns a read-only store of the chunks of `owner`. It performs no permission checks.
pub fn reader_of(node: Arc<Node>, owner: UserName) -> Arc<dyn ChunkStore> {
    reader(move |hash| Box::pin(quorum::read(node.clone(), owner.clone(), hash)))
}

/// Returns a read-only chunk store that fetches each chunk with the given callback.
pub fn reader(
    get: impl Fn(BlobHash) -> Answer<Bytes> + Send + Sync + 'static,
) -> Arc<dyn ChunkStore> {
    let blobs = Blobs::new(move |request| match request {
        Request::Get { hash, .. } => Box::pin(get(hash).map_ok(Response::Chunk)),
        _ => Box::pin(ready(Err(ApiError::new(
            ErrorKind::Internal,
            "bug: write to a read-only chunk store",
        )))),
    });
    blobs.chunks(Scope::User(None))
}
