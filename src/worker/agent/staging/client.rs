//! Calls the controllers on behalf of one attempt, and retries through elections and outages.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::debug;
use uuid::Uuid;

use super::cache::Cache;
use crate::system::clock::BootTime;
use drigs_client::api::blob::{PackageAnswer, PackageQuery};
use drigs_client::api::{
    Answer, ApiError, ErrorKind, SecretValue,
    blob::{Blobs, Board, ChunkStore, Commit, Exchange, GangRoots, NodeRoot, Scope},
};
use drigs_client::blob;
use drigs_client::rpc::{self, dialer::Dialer};
use drigs_core::model::{AttemptId, BlobHash, BlobKind, Downloads, PackageList};

const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// The connections over which job data is transferred to and from the controllers. They last for one session with a leader.
pub struct Connection {
    worker: Uuid,
    cluster: String,
    dialer: Dialer,
    blobs: Blobs,
}

#[derive(Clone)]
pub struct Client {
    pub attempt: AttemptId,
    /// The index of the job's dataset whose chunks are read, or `None` for the chunks of the job's owner.
    pub dataset: Option<u32>,
    /// Whether it uploads output files, which it may also do after the attempt has ended.
    pub stores_output: bool,
    /// The client that reads once the receiver is closed, because the attempt no longer waits.
    pub fallback: Option<(watch::Receiver<()>, Arc<Client>)>,
    /// The current connection to the controllers; `None` while the worker has no session with a leader.
    pub connection: watch::Receiver<Option<Arc<Connection>>>,
    /// How long a failing call to the controllers is retried while the worker stays connected to the same leader. While there is no
    /// leader, calls wait without a time limit, because a failure could not be reported anyway.
    pub retry_for: watch::Sender<Duration>,
    /// The bytes of chunks that were sent or received.
    pub transferred: Arc<AtomicU64>,
    /// Each read of an attempt on this worker holds a receiver. Preparations read only while there is none.
    pub reads: watch::Sender<()>,
    /// The cache that keeps the uploaded chunks, and their owner.
    pub keep_in: Option<(Arc<Cache>, String)>,
}

impl Connection {
    pub fn new(worker: Uuid, cluster: String, dialer: Dialer) -> Connection {
        Connection { worker, cluster, blobs: rpc::blob::over(dialer.clone()), dialer }
    }

    fn chunks(&self, attempt: AttemptId, dataset: Option<u32>) -> Arc<dyn ChunkStore> {
        let worker = self.worker;
        self.blobs.chunks(match dataset {
            Some(index) => Scope::Dataset { worker, attempt, index },
            None => Scope::Attempt { worker, attempt },
        })
    }

    fn upload_store(&self, attempt: AttemptId, stores_output: bool) -> Arc<dyn ChunkStore> {
        match stores_output {
            true => self.blobs.chunks(Scope::Output { worker: self.worker, attempt }),
            false => self.chunks(attempt, None),
        }
    }
}

impl Client {
    pub fn store(&self) -> Arc<dyn ChunkStore> {
        Arc::new(self.clone())
    }

    pub fn downloads(&self) -> Answer<Downloads> {
        self.retry(|it, attempt| it.blobs.downloads(it.worker, attempt))
    }

    /// Returns how this worker reaches the controllers.
    pub fn dialer(&self) -> Answer<Dialer> {
        self.retry(|it, _| Box::pin(std::future::ready(Ok(it.dialer.clone()))))
    }

    pub fn cluster_id(&self) -> Answer<String> {
        self.retry(|it, _| Box::pin(std::future::ready(Ok(it.cluster.clone()))))
    }

    pub fn secrets(&self) -> Answer<BTreeMap<String, SecretValue>> {
        self.retry(|it, attempt| {
            let dialer = it.dialer.clone();
            Box::pin(async move { rpc::secret_service::fetch(&dialer, attempt).await })
        })
    }

    /// Records in the cluster's state that the attempt has uploaded a log, checkpoint or artifacts. `root` is the content hash of
    /// the upload. `complete` marks it as the attempt's final upload of that kind.
    pub fn commit(&self, kind: BlobKind, root: BlobHash, complete: bool) -> Answer<()> {
        // The time since boot orders an attempt's commits, also across agent restarts.
        let sequence = BootTime::now().0;
        self.retry(move |it, attempt| {
            let worker = it.worker;
            it.blobs.commit(Commit { worker, attempt, kind, root, sequence, complete })
        })
    }

    /// Like [`commit`](Self::commit), for this node's [part](drigs_core::model::BlobKey::part).
    pub fn commit_part(&self, kind: BlobKind, root: BlobHash) -> Answer<()> {
        let sequence = BootTime::now().0;
        self.retry(move |it, attempt| {
            let worker = it.worker;
            it.blobs.commit_part(Commit { worker, attempt, kind, root, sequence, complete: true })
        })
    }

    pub fn commit_gang(
        &self,
        kind: BlobKind,
        roots: Vec<NodeRoot>,
        sequence: u64,
        is_final: bool,
    ) -> Answer<()> {
        self.retry(move |it, attempt| {
            let (worker, roots) = (it.worker, roots.clone());
            it.blobs.commit_gang(GangRoots { worker, attempt, kind, roots, sequence, is_final })
        })
    }

    pub fn exchange(&self, note: Bytes) -> Answer<Board> {
        self.retry(move |it, attempt| {
            it.blobs.exchange(Exchange { worker: it.worker, attempt, note: note.clone() })
        })
    }

    pub fn packages(&self, key: String, proposal: Option<PackageList>) -> Answer<PackageAnswer> {
        self.retry(move |it, attempt| {
            let (key, proposal) = (key.clone(), proposal.clone());
            it.blobs.packages(PackageQuery { worker: it.worker, attempt, key, proposal })
        })
    }

    /// Waits until the worker has been connected to one leader for the time `length` without interruption.
    pub async fn connected_for(&self, length: Duration) {
        let mut connection = self.connection.clone();
        while connection.wait_for(Option::is_some).await.is_ok() {
            if tokio::time::timeout(length, connection.changed()).await.is_err() {
                return;
            }
        }
    }

    fn retry<T: Send + 'static>(
        &self,
        mut call: impl FnMut(&Connection, AttemptId) -> Answer<T> + Send + 'static,
    ) -> Answer<T> {
        let Client { attempt, mut connection, retry_for, .. } = self.clone();
        Box::pin(async move {
            let (mut backoff, mut failing_since) = (MIN_BACKOFF, None);
            loop {
                let current =
                    connection.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
                let Some(current) = current else {
                    return Err(ApiError::new(
                        ErrorKind::Unavailable,
                        "the worker is shutting down",
                    ));
                };
                let error = match call(&current, attempt).await {
                    Err(error) if error.is_transient() => error,
                    result => return result,
                };
                debug!(%attempt, %error, "a transfer of job data failed; retrying");
                sleep(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
                if connection.has_changed().unwrap_or(true) {
                    failing_since = None;
                } else if failing_since.get_or_insert_with(Instant::now).elapsed()
                    >= *retry_for.borrow()
                {
                    return Err(error);
                }
            }
        })
    }
}

impl ChunkStore for Client {
    fn missing(&self, hashes: Vec<BlobHash>) -> Answer<Vec<BlobHash>> {
        let stores_output = self.stores_output;
        self.retry(move |it, attempt| {
            it.upload_store(attempt, stores_output).missing(hashes.clone())
        })
    }

    fn put(&self, chunks: Vec<Bytes>) -> Answer<()> {
        let (Client { transferred, keep_in, stores_output, .. }, sent) =
            (self.clone(), chunks.clone());
        let put = self
            .retry(move |it, attempt| it.upload_store(attempt, stores_output).put(sent.clone()));
        Box::pin(async move {
            put.await?;
            transferred.fetch_add(chunks.iter().map(|it| it.len() as u64).sum(), Relaxed);
            if let Some((cache, owner)) = keep_in {
                let _ = drigs_client::spawn_blocking(move || cache.add(&owner, &chunks)).await;
            }
            Ok(())
        })
    }

    fn get(&self, hash: BlobHash) -> Answer<Bytes> {
        let Client { attempt, dataset, transferred, reads, fallback, .. } = self.clone();
        let get = match self.stores_output {
            true => self.retry(move |it, attempt| it.upload_store(attempt, true).get(hash)),
            false => self.retry(move |it, attempt| it.chunks(attempt, dataset).get(hash)),
        };
        Box::pin(async move {
            let instead = || fallback.as_ref().filter(|(waits, _)| waits.has_changed().is_err());
            if let Some((_, client)) = instead() {
                return client.get(hash).await;
            }
            let reading = (!attempt.is_preparation()).then(|| reads.subscribe());
            if reading.is_none() {
                reads.closed().await;
            }
            let result = get.await;
            drop(reading);
            match instead().filter(|_| result.is_err()) {
                Some((_, client)) => client.get(hash).await,
                None => result.inspect(|it| _ = transferred.fetch_add(it.len() as u64, Relaxed)),
            }
        })
    }

    fn put_bytes(&self) -> usize {
        self.connection.borrow().as_ref().map_or(0, |it| it.chunks(self.attempt, None).put_bytes())
    }
}

/// Whether `error` means that the cluster's file store is unreachable or has lost data, as opposed to refusing the request.
pub fn is_store_failure(error: &blob::Error) -> bool {
    error.is_transient()
        || matches!(
            error,
            blob::Error::Corrupt(_)
                | blob::Error::Store(ApiError {
                    kind: ErrorKind::Internal | ErrorKind::NotFound,
                    ..
                })
        )
}
