//! Stores chunks of job data on one disk or in one S3 bucket. Enforces space limits, and makes deletion safe against concurrent
//! writes.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use futures::TryStreamExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock, Semaphore};
use tracing::warn;

use super::{
    backend::{Backend, Key, Object, Pack, Place, blocking},
    directory::Space,
    index::{Condition, Expiry, Index, Marks, footprint},
    metrics::StorageMetrics,
};
use crate::calls::replica::unavailable;
use crate::store::backup_blobs::Namespace;
use drigs_client::api::{
    ApiError,
    blob::{ChunkHold, full, over_quota},
};
use drigs_core::model::{BlobHash, Bytes, Collect as _, UserName};

pub struct Repository {
    backend: Backend,
    options: Options,
    index: Mutex<Index>,
    /// Writes share this lock and deletions take it exclusively, so that a deletion never removes a file that was just rewritten.
    deletion: RwLock<()>,
    batches: Arc<Semaphore>,
    /// Total bytes of all writes that have ever reserved space. The `ended` field totals the writes that have finished, so the
    /// difference is the number of bytes still being written.
    admitted: AtomicU64,
    ended: AtomicU64,
}

#[derive(Clone, Default)]
pub struct Options {
    pub max_size: Option<Bytes>,
    pub reserve: Option<Bytes>,
    pub metrics: StorageMetrics,
    /// Notified when a chunk turns out to be damaged.
    pub repair_needed: Arc<Notify>,
}

/// The reason for writing chunks: a user's upload, which is subject to a quota, or a repair.
#[derive(Clone, Copy)]
pub enum Purpose {
    /// With `leaves_room`, the upload must leave [room](HEADROOM_DIVISOR) for other users.
    Upload {
        quota: Option<Bytes>,
        leaves_room: bool,
    },
    Repair,
}

/// An upload must leave 1/N of what its user then stores free. So those who store the most are refused first, and nobody gets the
/// last part.
const HEADROOM_DIVISOR: u64 = 4;
const CONCURRENT_BATCHES: usize = 4;
/// Number of packs that are deleted at a time.
const DELETED_PACKS: usize = 512;

impl Repository {
    /// Opens the chunk store on a disk or in a bucket, and lists its chunks to build the in-memory index. Any of them could belong
    /// to an interrupted upload, so all are treated as newly uploaded: garbage collection spares them for a while so that the
    /// upload can resume.
    pub async fn open(backend: Backend, options: Options) -> Result<Arc<Repository>, ApiError> {
        let condition =
            if backend.directory.is_some() { Condition::Intact } else { Condition::Inherited };
        let (mut index, mut listing, now) = (Index::default(), backend.list(), Instant::now());
        while let Some(objects) = listing.try_next().await? {
            for (object, size) in objects {
                index.insert(object, size, condition, Some(now));
            }
        }
        Ok(Arc::new(Repository {
            backend,
            options,
            index: Mutex::new(index),
            deletion: RwLock::default(),
            batches: Arc::new(Semaphore::new(CONCURRENT_BATCHES)),
            admitted: AtomicU64::new(0),
            ended: AtomicU64::new(0),
        }))
    }

    pub fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    /// Returns the space left for chunks, or `None` if there is no limit.
    pub async fn available(&self) -> Result<Option<Bytes>, ApiError> {
        let space = self.space().await?;
        let below_limit = self.max_size(space).map(|max| max.saturating_sub(self.index().used()));
        Ok(below_limit.into_iter().chain(space.map(|it| it.usable)).min().map(Bytes))
    }

    /// Returns a chunk, or `None` if this repository has no intact copy.
    pub async fn get(&self, key: Key) -> Result<Option<bytes::Bytes>, ApiError> {
        loop {
            let (objects, mut failure) = (self.index().objects(key), None);
            if objects.is_empty() {
                return Ok(None);
            }
            for object in &objects {
                match self.backend.read(*object).await {
                    Ok(Some(chunk)) => {
                        self.options.metrics.read_bytes.inc_by(chunk.len() as u64);
                        return Ok(Some(chunk));
                    }
                    Ok(None) => {}
                    Err(error) => failure = Some(error),
                }
            }
            // The chunk's pack may have been rewritten meanwhile.
            if self.index().objects(key) != objects {
                continue;
            }
            // A disk error may be a bad sector, which a rewrite cures.
            if failure.is_none() || self.backend.directory.is_some() {
                self.report_damage(key);
            }
            return failure.map_or(Ok(None), Err);
        }
    }

    /// Protects chunks from garbage collection, and returns those that are missing.
    pub async fn hold(
        &self,
        namespace: Namespace,
        mut hashes: Vec<BlobHash>,
        hold: ChunkHold,
    ) -> Result<Vec<BlobHash>, ApiError> {
        if hold != ChunkHold::Release {
            self.check_files(namespace, &hashes).await?;
        }
        let (mut index, now) = (self.index(), Instant::now());
        hashes.retain(|hash| !index.hold((namespace, *hash), hold, now));
        Ok(hashes)
    }

    /// Marks chunks as damaged if another program has removed or truncated their files.
    pub async fn check_files(
        &self,
        namespace: Namespace,
        hashes: &[BlobHash],
    ) -> Result<(), ApiError> {
        let Some(directory) = self.backend.directory.clone() else { return Ok(()) };
        let mut chunks: Vec<(Key, u32, Vec<Object>)> = {
            let (index, keys) = (self.index(), hashes.iter().map(|hash| (namespace, *hash)));
            keys.filter_map(|key| Some((key, index.size_of(key)?, index.objects(key)))).collect()
        };
        if chunks.is_empty() {
            return Ok(());
        }
        let backend = self.backend.clone();
        let damaged = blocking(move || {
            let len = |object: &Object| {
                let metadata = directory.path.join(backend.path(*object).as_ref()).metadata();
                metadata.map_or(0, |it| it.len())
            };
            let mut packs = BTreeMap::new();
            chunks.retain(|(_, size, objects)| {
                !objects.iter().any(|object| match object.place {
                    Place::Alone { .. } => len(object) == u64::from(*size),
                    Place::Packed(slot) => {
                        *packs.entry(slot.pack).or_insert_with(|| len(object)) >= slot.range().end
                    }
                })
            });
            Ok(chunks)
        });
        for (key, _, objects) in damaged.await? {
            let has_moved = self.index().objects(key) != objects;
            if !has_moved {
                self.report_damage(key);
            }
        }
        Ok(())
    }

    /// Stores chunks durably, and protects them from garbage collection.
    pub async fn put(
        self: &Arc<Self>,
        owner: &UserName,
        chunks: Vec<bytes::Bytes>,
        purpose: Purpose,
    ) -> Result<(), ApiError> {
        let permit = self.batches.clone().acquire_owned().await.map_err(unavailable)?;
        let (this, owner) = (self.clone(), owner.clone());
        // File writes cannot be cancelled, so their locks and bookkeeping must outlive a cancelled request.
        let writing = drigs_client::spawn(async move {
            let _guards = (permit, this.deletion.read().await);
            this.write_batch(&owner, chunks, purpose).await
        });
        writing.await.map_err(unavailable)?
    }

    /// Removes the chunks in `keys`, after checking again under the deletion lock that each is garbage. Their copies in packs stay
    /// until [`compact`](Self::compact).
    pub async fn sweep(
        &self,
        mut keys: Vec<Key>,
        marks: &Marks,
        expiry: Expiry,
    ) -> Result<(), ApiError> {
        let _guard = self.deletion.write().await;
        let mut objects = Vec::new();
        {
            let mut index = self.index();
            keys.retain(|key| index.is_garbage(*key, marks, expiry));
            for key in &keys {
                // No commit may rely on the chunk any more, even if the deletion seems to fail.
                index.mark_damaged(*key);
                objects.extend(index.objects(*key));
            }
        }
        objects.retain(|it| matches!(it.place, Place::Alone { .. }));
        self.backend.delete(objects.into_iter().map(|it| self.backend.path(it)).collect()).await?;
        self.options.metrics.collected_chunks.inc_by(keys.len() as u64);
        let mut index = self.index();
        keys.into_iter().for_each(|key| index.remove(key));
        Ok(())
    }

    /// Deletes the packs that contain removed chunks, after moving their other chunks. Never call it during a sweep. A pack that
    /// fails is tried again by the next call.
    pub async fn compact(&self) -> Result<(), ApiError> {
        let stale = self.index().stale_packs();
        let mut partial = Vec::new();
        // The unused packs go first, because moving chunks needs space.
        for packs in stale.chunks(DELETED_PACKS) {
            let (unused, used): (Vec<Pack>, Vec<Pack>) =
                packs.iter().partition(|pack| self.index().remaining(**pack).is_empty());
            self.delete_packs(&unused).await?;
            partial.extend(used);
        }
        let mut result = Ok(());
        for pack in partial {
            result = result.and(self.rewrite(pack).await);
        }
        result
    }

    async fn rewrite(&self, pack: Pack) -> Result<(), ApiError> {
        let remaining = self.index().remaining(pack);
        let bytes = self.backend.read_pack(pack).await?.unwrap_or_default();
        let intact = blocking(move || {
            let chunks = remaining.into_iter().filter_map(|(hash, slot)| {
                let chunk = bytes.get(slot.range().start as usize..slot.range().end as usize)?;
                (BlobHash::of(chunk) == hash).then(|| (hash, bytes.slice_ref(chunk)))
            });
            Ok(chunks.collect::<Vec<_>>())
        });
        let moved = self.backend.write(pack.0, &intact.await?).await?;
        if self.index().vacate(pack, &moved) > 0 {
            self.options.repair_needed.notify_one();
        }
        self.delete_packs(&[pack]).await
    }

    async fn delete_packs(&self, packs: &[Pack]) -> Result<(), ApiError> {
        self.backend.delete(packs.iter().map(|it| self.backend.pack_path(*it)).collect()).await?;
        let mut index = self.index();
        packs.iter().for_each(|pack| index.forget_pack(*pack));
        Ok(())
    }

    async fn write_batch(
        &self,
        owner: &UserName,
        chunks: Vec<bytes::Bytes>,
        purpose: Purpose,
    ) -> Result<(), ApiError> {
        let namespace = Namespace::of(owner);
        let named =
            blocking(|| Ok(chunks.into_iter().map(|it| (BlobHash::of(&it), it)).into_map()));
        let mut chunks: BTreeMap<BlobHash, bytes::Bytes> = named.await?;
        let (hold, uploaded_at) = match purpose {
            Purpose::Upload { .. } => (ChunkHold::Upload, Some(Instant::now())),
            Purpose::Repair => (ChunkHold::Commit, None),
        };
        let hashes = chunks.keys().copied().collect();
        let missing = self.hold(namespace, hashes, hold).await?;
        chunks.retain(|hash, _| missing.binary_search(hash).is_ok());
        if chunks.is_empty() {
            return Ok(());
        }
        self.admit(owner, &chunks, purpose).await?;
        self.write(namespace, Vec::from_iter(chunks), uploaded_at).await
    }

    /// Writes one file of chunks for which [`Self::admit`] has reserved space.
    async fn write(
        &self,
        namespace: Namespace,
        chunks: Vec<(BlobHash, bytes::Bytes)>,
        uploaded_at: Option<Instant>,
    ) -> Result<(), ApiError> {
        let written = self.backend.write(namespace, &chunks).await;
        let sizes = chunks.iter().map(|(_, chunk)| chunk.len() as u32);
        let reserved = sizes.clone().map(footprint).sum();
        self.ended.fetch_add(reserved, Ordering::SeqCst);
        let mut index = self.index();
        index.remove_usage(namespace, reserved);
        for (object, size) in written?.into_iter().zip(sizes) {
            index.insert(object, size, Condition::Intact, uploaded_at);
            self.options.metrics.written_bytes.inc_by(size.into());
        }
        Ok(())
    }

    /// Reserves space for chunks, if the quota, the size limit and the disk allow it.
    async fn admit(
        &self,
        owner: &UserName,
        chunks: &BTreeMap<BlobHash, bytes::Bytes>,
        purpose: Purpose,
    ) -> Result<(), ApiError> {
        let (namespace, ended) = (Namespace::of(owner), self.ended.load(Ordering::SeqCst));
        let space = self.space().await?;
        let mut index = self.index();
        let needed: u64 = chunks.values().map(|chunk| footprint(chunk.len() as u32)).sum();
        let replaced = chunks.keys().filter_map(|hash| index.size_of((namespace, *hash)));
        let growth = needed.saturating_sub(replaced.map(footprint).sum());
        let in_flight = self.admitted.load(Ordering::SeqCst) - ended;
        let own = index.used_by(namespace);
        let (headroom, but) = match purpose {
            Purpose::Upload { leaves_room: true, .. } if growth > 0 => {
                let bytes = (own + growth) / HEADROOM_DIVISOR;
                (bytes, format!(", and {owner} must leave {} for other users", Bytes(bytes)))
            }
            Purpose::Upload { .. } | Purpose::Repair => (0, String::new()),
        };
        let error = if let Purpose::Upload { quota: Some(quota), .. } = purpose
            && own + growth > quota.0
        {
            over_quota(owner, quota, Bytes(own))
        } else if let Some(max) =
            self.max_size(space).filter(|max| growth > 0 && index.used() + growth + headroom > *max)
        {
            full(format!(
                "the upload exceeds the cluster's limit of {} (--storage-max-size){but}",
                Bytes(max)
            ))
        } else if space.is_some_and(|space| in_flight + needed + headroom > space.usable) {
            full(format!(
                "there is no space for the upload: the controller's remaining disk space is reserved for the Raft log (--storage-reserve){but}"
            ))
        } else {
            self.admitted.fetch_add(needed, Ordering::SeqCst);
            index.add_usage(namespace, needed);
            return Ok(());
        };
        self.options.metrics.refused_writes.inc();
        Err(error)
    }

    fn max_size(&self, space: Option<Space>) -> Option<u64> {
        self.options.max_size.map(|it| it.0).or(space.map(|it| it.size / 2))
    }

    async fn space(&self) -> Result<Option<Space>, ApiError> {
        let Some(directory) = self.backend.directory.clone() else { return Ok(None) };
        let reserve = self.options.reserve;
        blocking(move || directory.space(reserve).map(Some)).await
    }

    fn report_damage(&self, key: Key) {
        if self.index().mark_damaged(key) {
            warn!(
                chunk = key.0.path(key.1),
                "a stored chunk of job data is corrupt or missing; scheduling a repair"
            );
            self.options.metrics.damaged_chunks.inc();
            self.options.repair_needed.notify_one();
        }
    }
}
