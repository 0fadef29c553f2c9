//! Typed calls to blob storage, over gRPC or within a controller.

use std::{fmt, future::ready, sync::Arc};

use bytes::Bytes;
use futures::future::BoxFuture;
use uuid::Uuid;

use super::messages::{
    Commit, Request, Response, Scope, StorageStatus, unexpected_response, unsupported,
};
use crate::api::error::ApiError;
use crate::model::{AttemptId, BlobHash, Downloads};

type Pending<T> = BoxFuture<'static, Result<T, ApiError>>;

/// One user's chunks. A chunk's name is the BLAKE3 hash of its bytes.
pub trait ChunkStore: Send + Sync + 'static {
    /// Returns the chunks that must be uploaded. The others are kept from garbage collection as if they had just been uploaded.
    fn missing(&self, hashes: Vec<BlobHash>) -> Pending<Vec<BlobHash>>;

    /// Stores chunks durably.
    fn put(&self, chunks: Vec<Bytes>) -> Pending<()>;

    /// Returns a chunk whose hash has been verified.
    fn get(&self, hash: BlobHash) -> Pending<Bytes>;
}

/// A client of blob storage. The default value fails every call as unsupported.
#[derive(Clone)]
pub struct Blobs(Arc<dyn Fn(Request) -> Pending<Response> + Send + Sync>);

struct ScopedStore {
    blobs: Blobs,
    scope: Scope,
}

impl Blobs {
    pub(crate) fn new(call: impl Fn(Request) -> Pending<Response> + Send + Sync + 'static) -> Self {
        Blobs(Arc::new(call))
    }

    pub(crate) fn call(&self, request: Request) -> Pending<Response> {
        (self.0)(request)
    }

    pub fn chunks(&self, scope: Scope) -> Arc<dyn ChunkStore> {
        Arc::new(ScopedStore { blobs: self.clone(), scope })
    }

    /// Checks that all chunks of a tree are durable, and records the tree in the cluster state.
    pub fn commit(&self, commit: Commit) -> Pending<()> {
        self.run(Request::Commit(commit))
    }

    /// Returns the inputs and checkpoint that a worker must fetch before it starts an attempt.
    pub fn downloads(&self, worker: Uuid, attempt: AttemptId) -> Pending<Downloads> {
        self.query(Request::Downloads { worker, attempt }, |response| match response {
            Response::Downloads(downloads) => Some(downloads),
            _ => None,
        })
    }

    pub fn status(&self) -> Pending<Vec<StorageStatus>> {
        self.query(Request::Status, into_status)
    }

    /// Runs garbage collection and repair on every controller, and returns their status. With `discard_uploads`, unfinished
    /// uploads are deleted too.
    pub fn collect(&self, discard_uploads: bool) -> Pending<Vec<StorageStatus>> {
        self.query(Request::Collect { discard_uploads }, into_status)
    }

    /// Starts, renews or ends a pause of garbage collection. `id` distinguishes concurrent backups.
    pub(crate) fn pause_collection(&self, id: u64, paused: bool) -> Pending<()> {
        self.run(Request::Pause { id, paused })
    }

    fn run(&self, request: Request) -> Pending<()> {
        self.query(request, |response| (response == Response::Done).then_some(()))
    }

    fn query<T: 'static>(&self, request: Request, unpack: fn(Response) -> Option<T>) -> Pending<T> {
        let response = self.call(request);
        Box::pin(async move { unpack(response.await?).ok_or_else(unexpected_response) })
    }
}

fn into_status(response: Response) -> Option<Vec<StorageStatus>> {
    match response {
        Response::Status { controllers } => Some(controllers),
        _ => None,
    }
}

impl ChunkStore for ScopedStore {
    fn missing(&self, hashes: Vec<BlobHash>) -> Pending<Vec<BlobHash>> {
        let request = Request::Missing { scope: self.scope.clone(), hashes };
        self.blobs.query(request, |response| match response {
            Response::Missing { hashes } => Some(hashes),
            _ => None,
        })
    }

    fn put(&self, chunks: Vec<Bytes>) -> Pending<()> {
        self.blobs.run(Request::Put { scope: self.scope.clone(), chunks })
    }

    fn get(&self, hash: BlobHash) -> Pending<Bytes> {
        let request = Request::Get { scope: self.scope.clone(), hash };
        self.blobs.query(request, |response| match response {
            Response::Chunk(chunk) => Some(chunk),
            _ => None,
        })
    }
}

impl Default for Blobs {
    fn default() -> Self {
        Blobs::new(|_| Box::pin(ready(Err(unsupported()))))
    }
}

impl fmt::Debug for Blobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Blobs")
    }
}
