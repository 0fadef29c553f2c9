//! This controller's part of blob storage: the chunks of job data on its disk and, while it is the leader, those in the S3 bucket.

use std::{
    future::ready,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::Shared, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::{
    backend::{Backend, Key, blocking},
    config::{Bucket, StorageConfig},
    metrics::StorageMetrics,
    peers::{Peers, leader_changed},
    refusals::{self, Refusals},
    repository::{Options, Purpose, Repository},
    search::PackSearch,
};
use crate::store::backup_blobs::{self, Namespace};
use drigs_client::api::{
    Answer, ApiError, ErrorKind,
    blob::{ChunkHold, Operation, Response, is_full, lacks_room, no_such_chunk},
};
use drigs_core::model::{BlobHash, UserName};

pub struct Node {
    pub peers: Arc<Peers>,
    pub config: StorageConfig,
    pub options: Options,
    /// Notified when an upload does not fit, to start a garbage collection.
    pub space_needed: Notify,
    /// When the latest successful garbage collection began and ended.
    pub collected: watch::Sender<Option<(Instant, Instant)>>,
    pub search: PackSearch,
    pub refusals: Refusals,
    disk: LazyRepository,
    bucket: LazyRepository,
}

/// Opens a chunk store (a disk directory or an S3 bucket) on first use, and again after a failure or in a new Raft term. The store
/// continues to open even if the request that needed it is cancelled.
#[derive(Default)]
struct LazyRepository(Mutex<Option<(u64, Opening)>>);

type Opening = Shared<Answer<Arc<Repository>>>;

/// S3 charges for each request, and a write becomes one object. This size gives fewer than 100 objects per GiB.
const BUCKET_PUT_BYTES: u32 = 12 << 20;
/// How long an upload for which there is no space waits for garbage collection to free some.
const SPACE_TIMEOUT: Duration = Duration::from_secs(5);
/// How recent a garbage collection must be for the storage to count as really full. If none has succeeded within this time, an
/// upload that does not fit gets a retryable error instead of a permanent one, because the next collection may free enough space.
const RECENT_COLLECTION: Duration = Duration::from_secs(20);

impl Node {
    pub fn new(peers: Peers, config: StorageConfig, metrics: StorageMetrics) -> Node {
        let StorageConfig { max_size, reserve, .. } = config;
        Node {
            peers: Arc::new(peers),
            config,
            options: Options { max_size, reserve, metrics, ..Options::default() },
            space_needed: Notify::new(),
            collected: watch::Sender::new(None),
            search: PackSearch::default(),
            refusals: Refusals::default(),
            disk: LazyRepository::default(),
            bucket: LazyRepository::default(),
        }
    }

    pub async fn disk(&self) -> Result<Arc<Repository>, ApiError> {
        let opening = self.disk.get(0, || {
            let path = self.peers.replica.raft.dir().join(backup_blobs::DIRECTORY);
            let options = self.options.clone();
            Box::pin(async { Repository::open(Backend::disk(path).await?, options).await })
        });
        opening.await
    }

    /// Returns the chunk repository that receives uploads: the local disk, or the S3 bucket if one is configured. With S3, it fails
    /// unless this controller is the leader.
    pub async fn primary(&self) -> Result<Arc<Repository>, ApiError> {
        let Some(bucket) = &self.config.bucket else { return self.disk().await };
        let term = self.peers.own_term()?;
        let open = || open_bucket(self.peers.clone(), bucket.clone(), self.options.clone()).boxed();
        self.bucket.get(term, open).await
    }

    /// Drops the in-memory index of the S3 bucket if the leadership term in which it was built has ended.
    pub fn close_bucket(&self) {
        let term = self.peers.own_term().ok();
        self.bucket.0.lock().take_if(|(opened_in, _)| Some(*opened_in) != term);
    }

    pub async fn hold(
        &self,
        owner: &UserName,
        hashes: Vec<BlobHash>,
        hold: ChunkHold,
    ) -> Result<Response, ApiError> {
        let hashes = self.primary().await?.hold(Namespace::of(owner), hashes, hold).await?;
        if hold == ChunkHold::Release && !hashes.is_empty() {
            self.options.repair_needed.notify_one();
        }
        Ok(Response::Missing { hashes, put_bytes: 0 })
    }

    /// Returns the [preferred size of a write](drigs_client::api::blob::ChunkStore::put_bytes).
    pub fn put_bytes(&self) -> u32 {
        if self.config.bucket.is_some() { BUCKET_PUT_BYTES } else { 0 }
    }

    pub async fn put(
        &self,
        owner: &UserName,
        chunks: Vec<Bytes>,
        is_repair: bool,
    ) -> Result<Response, ApiError> {
        let repository = self.primary().await?;
        let purpose = || match is_repair {
            true => Purpose::Repair,
            false => self.peers.replica.raft.read(|it| Purpose::Upload {
                quota: it.settings().quota_of(owner),
                leaves_room: it.settings().protection,
            }),
        };
        let mut result = repository.put(owner, chunks.clone(), purpose()).await;
        if result.as_ref().is_err_and(is_full) {
            self.wait_for_collection().await;
            result = repository.put(owner, chunks, purpose()).await;
        }
        if !is_repair
            && let Err(error) = &mut result
            && is_full(error)
        {
            self.peers.replica.raft.read(|state| {
                if lacks_room(error) {
                    self.refusals.record(state, owner);
                }
                error.message += &format!(". {}", refusals::remedy(state, owner));
            });
            if self.collected.borrow().is_none_or(|(_, ended)| ended.elapsed() > RECENT_COLLECTION)
            {
                let message = format!("{error}. Or retry when garbage collection has finished");
                return Err(ApiError::new(ErrorKind::Overloaded, message));
            }
            repository.index().record_refusal(Namespace::of(owner), Instant::now());
        }
        self.options.metrics.used_bytes.set(repository.index().used() as i64);
        result.map(|()| Response::Done)
    }

    /// Reads a chunk from this controller's disk or from the bucket.
    pub async fn get(&self, owner: &UserName, hash: BlobHash) -> Result<Response, ApiError> {
        let key = (Namespace::of(owner), hash);
        let mut chunk = self.disk().await?.get(key).await?;
        if let (None, Some(bucket)) = (&chunk, &self.config.bucket) {
            chunk = Box::pin(self.get_from_bucket(bucket, key)).await?;
        }
        chunk.map(Response::Chunk).ok_or_else(|| no_such_chunk(hash))
    }

    async fn get_from_bucket(&self, bucket: &Bucket, key: Key) -> Result<Option<Bytes>, ApiError> {
        if let Some(repository) = self.bucket.opened()
            && let Some(chunk) = repository.get(key).await?
        {
            return Ok(Some(chunk));
        }
        let raft = &self.peers.replica.raft;
        let dir = raft.dir().to_owned();
        let mut clusters = blocking(move || backup_blobs::former_ids(&dir)).await?;
        clusters.insert(0, raft.cluster_id());
        self.search.in_bucket(bucket, &clusters, key).await
    }

    async fn wait_for_collection(&self) {
        let (now, mut collected) = (Instant::now(), self.collected.subscribe());
        self.space_needed.notify_one();
        let _ = tokio::time::timeout(
            SPACE_TIMEOUT,
            collected.wait_for(|it| it.is_some_and(|(began, _)| began >= now)),
        )
        .await;
    }
}

impl LazyRepository {
    fn get(
        &self,
        term: u64,
        open: impl FnOnce() -> Answer<Arc<Repository>>,
    ) -> Answer<Arc<Repository>> {
        let mut slot = self.0.lock();
        slot.take_if(|(known, opening)| *known < term || matches!(opening.peek(), Some(Err(_))));
        match slot.get_or_insert_with(|| (term, open().shared())) {
            (known, opening) if *known == term => opening.clone().boxed(),
            _ => ready(Err(leader_changed())).boxed(),
        }
    }

    fn opened(&self) -> Option<Arc<Repository>> {
        self.0.lock().as_ref()?.1.peek()?.clone().ok()
    }
}

/// Opens the S3 bucket for writing and indexes its chunks. The leader does this once per Raft term.
async fn open_bucket(
    peers: Arc<Peers>,
    bucket: Bucket,
    options: Options,
) -> Result<Arc<Repository>, ApiError> {
    check_agreement(&peers).await?;
    // After this, no tree that was verified in an earlier term can commit, so the listing has every referenced chunk.
    peers.replica.read_barrier().await?;
    peers.advance_epoch().await?;
    let backend = Backend::bucket(bucket.client, &bucket.prefix, &peers.replica.raft.cluster_id());
    Repository::open(backend, options).await
}

/// Checks that a majority of the voters have the same `--storage` setting as this controller, so that job data stays readable if
/// this controller fails.
async fn check_agreement(peers: &Peers) -> Result<(), ApiError> {
    let mut voters = peers.voters();
    let mut needed = voters.len() / 2;
    voters.remove(&peers.id());
    let mut replies: FuturesUnordered<_> =
        voters.into_iter().map(|id| peers.send(id, Operation::CheckLocation)).collect();
    while needed > 0
        && let Some(reply) = replies.next().await
    {
        match reply {
            Ok(_) => needed -= 1,
            Err(error) if replies.len() < needed => return Err(error),
            Err(_) => {}
        }
    }
    Ok(())
}
