//! The client of blob storage, the store for job files, artifacts, checkpoints and logs. Calls go over gRPC, or directly within a
//! controller.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures::future::BoxFuture;
use uuid::Uuid;

use super::gang::{Board, Exchange, GangRoots};
use super::messages::{
    Commit, Request, Response, Scope, StorageStatus, unexpected_response, unsupported,
};
use super::packages::{PackageAnswer, PackageQuery};
use crate::api::error::ApiError;
use drigs_core::model::{AttemptId, BlobHash, Downloads};

type Pending<T> = BoxFuture<'static, Result<T, ApiError>>;

/// Content-addressed storage for one user's data. Files are split into chunks, and each chunk is named by the BLAKE3 hash of its
/// bytes.
pub trait ChunkStore: Send + Sync + 'static {
    /// Returns the hashes of the chunks that the store lacks and that must be uploaded. The other listed chunks are protected from
    /// garbage collection as if they had just been uploaded.
    fn missing(&self, hashes: Vec<BlobHash>) -> Pending<Vec<BlobHash>>;

    /// Stores chunks durably.
    fn put(&self, chunks: Vec<Bytes>) -> Pending<()>;

    /// Fetches the chunk with the given hash, and verifies that its bytes match the hash.
    fn get(&self, hash: BlobHash) -> Pending<Bytes>;

    /// Returns how many bytes the store prefers in one [`put`](Self::put), or 0 if it has no preference. It accepts two chunks
    /// more than that. The value is known once [`missing`](Self::missing) has returned.
    fn put_bytes(&self) -> usize {
        0
    }
}

/// A client of blob storage. The default value fails every call as unsupported.
#[derive(Clone, derive_more::Debug)]
#[debug("Blobs")]
pub struct Blobs {
    send: Arc<dyn Fn(Request) -> Pending<Response> + Send + Sync>,
    /// The cluster's latest [`ChunkStore::put_bytes`].
    put_bytes: Arc<AtomicU32>,
}

struct ScopedStore {
    blobs: Blobs,
    scope: Scope,
}

impl Blobs {
    pub fn new(call: impl Fn(Request) -> Pending<Response> + Send + Sync + 'static) -> Self {
        Blobs { send: Arc::new(call), put_bytes: Arc::default() }
    }

    pub(crate) fn call(&self, request: Request) -> Pending<Response> {
        (self.send)(request)
    }

    pub fn chunks(&self, scope: Scope) -> Arc<dyn ChunkStore> {
        Arc::new(ScopedStore { blobs: self.clone(), scope })
    }

    /// Checks that all chunks of an uploaded directory are stored durably, then records the upload in the cluster state.
    pub fn commit(&self, commit: Commit) -> Pending<()> {
        self.run(Request::Commit(commit))
    }

    /// Like [`commit`](Self::commit), for a node's [part](drigs_core::model::BlobKey::part).
    pub fn commit_part(&self, commit: Commit) -> Pending<()> {
        self.run(Request::CommitPart(commit))
    }

    /// Like [`commit`](Self::commit), for the trees of all nodes at once.
    pub fn commit_gang(&self, commit: GangRoots) -> Pending<()> {
        self.run(Request::CommitGang(commit))
    }

    pub fn exchange(&self, exchange: Exchange) -> Pending<Board> {
        self.query(Request::Exchange(exchange), |response| match response {
            Response::Board(board) => Some(board),
            _ => None,
        })
    }

    pub fn packages(&self, query: PackageQuery) -> Pending<PackageAnswer> {
        self.query(Request::Packages(query), |response| match response {
            Response::Packages(answer) => Some(answer),
            _ => None,
        })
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

    /// Makes every controller delete unreferenced chunks and restore missing ones, and returns each controller's storage status.
    /// With `discard_uploads`, unfinished uploads are deleted too.
    pub fn collect(&self, discard_uploads: bool) -> Pending<Vec<StorageStatus>> {
        self.query(Request::Collect { discard_uploads }, into_status)
    }

    /// Starts, renews or ends the pause of garbage collection that keeps stored data from being deleted during a backup. Each
    /// concurrent backup uses its own `id`.
    pub fn pause_collection(&self, id: u64, paused: bool) -> Pending<()> {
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
        let (response, preferred) = (self.blobs.call(request), self.blobs.put_bytes.clone());
        Box::pin(async move {
            let Response::Missing { hashes, put_bytes } = response.await? else {
                return Err(unexpected_response());
            };
            preferred.store(put_bytes, Relaxed);
            Ok(hashes)
        })
    }

    fn put_bytes(&self) -> usize {
        self.blobs.put_bytes.load(Relaxed) as usize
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
