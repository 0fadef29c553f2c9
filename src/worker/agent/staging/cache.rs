//! A size-bounded disk cache of transferred chunks (content-addressed pieces of job files). They are stored as `cache/OWNER/CHUNK`;
//! both names are hashes. Each user has a separate directory, so that a job cannot read another user's chunk by knowing its hash.
//! After a cache error, the chunk is simply downloaded. The same directories hold whole
//! [large files](super::restore::large_files).

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{ioctl_ficlone, statvfs};
use tempfile::{NamedTempFile, TempPath, tempfile_in};

use crate::data::attempt_dir::{DataDir, create_owned_dir, create_private};
use crate::data::room;
use crate::system::{clock::boot_id, space::Space};
use drigs_client::api::{
    Answer,
    blob::{ChunkStore, MAX_CHUNK_SIZE},
};
use drigs_client::spawn_blocking;
use drigs_core::model::BlobHash;

/// The cache may use at most 1/N of the available disk space, where N is this value. Space that the cache already uses counts as
/// available.
const DISK_DIVISOR: u64 = 4;
/// With less spare disk space, the next job could fill the disk before the cache gives way.
const MIN_SPARE_FOR_UPLOADS: u64 = 1 << 30;
const BLOCK_SIZE: u64 = 4096;

pub struct Cache {
    dir: DataDir,
    root: PathBuf,
    limit: u64,
    /// An upper bound of the disk usage in bytes; `None` until it has been measured.
    used: Mutex<Option<u64>>,
    pub(super) has_reflinks: OnceLock<bool>,
}

struct CachedStore {
    cache: Arc<Cache>,
    dir: PathBuf,
    source: Arc<dyn ChunkStore>,
}

impl Cache {
    pub fn new(data_dir: &Path, limit: u64) -> Arc<Cache> {
        let (root, used) = (data_dir.join(room::CHUNKS), Mutex::new(None));
        Arc::new(Cache {
            dir: DataDir::at(data_dir),
            root,
            limit,
            used,
            has_reflinks: OnceLock::new(),
        })
    }

    /// Returns a chunk store that reads from the given user's disk cache first, and from `source` if a chunk is not cached.
    pub fn wrap(self: &Arc<Self>, owner: &str, source: Arc<dyn ChunkStore>) -> Arc<dyn ChunkStore> {
        Arc::new(CachedStore { cache: self.clone(), dir: self.dir_of(owner), source })
    }

    /// Adds chunks that this worker has uploaded. Blocks.
    pub fn add(&self, owner: &str, chunks: &[Bytes]) {
        if Space::spare_bytes(self.dir.root()) < MIN_SPARE_FOR_UPLOADS {
            return;
        }
        let dir = self.dir_of(owner);
        let _ = chunks.iter().try_for_each(|it| self.insert(&dir, BlobHash::of(it), it));
    }

    /// Returns a lower bound for the bytes that the cache can hold. Blocks.
    pub fn capacity(&self) -> u64 {
        self.limit.min(Space::spare_bytes(self.dir.root()) / DISK_DIVISOR)
    }

    /// Whether the cache's file system has reflinks. Blocks.
    pub fn has_reflinks(&self) -> bool {
        let probe = || -> io::Result<bool> {
            create_owned_dir(&self.root, None)?;
            Ok(ioctl_ficlone(tempfile_in(&self.root)?, tempfile_in(&self.root)?).is_ok())
        };
        // A probe that fails, as on a full disk, is repeated at the next call.
        let probed = || probe().is_ok_and(|found| *self.has_reflinks.get_or_init(|| found));
        self.has_reflinks.get().copied().unwrap_or_else(probed)
    }

    /// Returns the path of a whole file. Such a file is neither synced nor verified, so the path is valid only until a reboot.
    pub fn file_path(&self, owner: &str, id: BlobHash) -> io::Result<PathBuf> {
        Ok(self.dir_of(owner).join(format!("{id}.{}", boot_id()?)))
    }

    /// Reserves `size` bytes, and creates a temporary file for them. Blocks.
    pub fn draft(&self, owner: &str, size: u64) -> io::Result<NamedTempFile> {
        let dir = self.dir_of(owner);
        create_owned_dir(&dir, None)?;
        match self.reserve(size.next_multiple_of(BLOCK_SIZE))? {
            true => NamedTempFile::new_in(dir),
            false => Err(io::ErrorKind::StorageFull.into()),
        }
    }

    /// Moves [drafts](Self::draft) to their final paths. Blocks.
    pub fn keep(&self, drafts: Vec<(TempPath, PathBuf)>) {
        drafts.into_iter().for_each(|(draft, path)| _ = draft.persist(path));
        // An eviction counts only what is on disk, so it may have dropped the drafts' reservations.
        *self.used.lock() = None;
        self.trim();
    }

    /// Opens a chunk or a whole file, and marks it as recently used.
    pub fn open_entry(path: &Path) -> io::Result<File> {
        File::open(path).inspect(|file| _ = file.set_modified(SystemTime::now()))
    }

    fn dir_of(&self, owner: &str) -> PathBuf {
        self.root.join(BlobHash::of(owner.as_bytes()).to_string())
    }

    /// Shrinks the cache if it exceeds its limit or jobs have filled the disk. Blocks.
    pub fn trim(&self) {
        let _ = self.reserve(0);
    }

    /// Deletes the chunks and files of `owner`. Blocks.
    pub fn remove_owner(&self, owner: &str) -> io::Result<()> {
        let mut used = self.used.lock();
        *used = None;
        crate::system::tree::remove(&self.dir_of(owner))
    }

    fn insert(&self, dir: &Path, hash: BlobHash, chunk: &[u8]) -> io::Result<()> {
        create_owned_dir(dir, None)?;
        if self.reserve((chunk.len() as u64).next_multiple_of(BLOCK_SIZE))? {
            // Readers verify the hash, so a partial file is harmless.
            create_private(&dir.join(hash.to_string()))?.write_all(chunk)?;
        }
        Ok(())
    }

    /// Evicts cached chunks as needed to make space for `size` more bytes, and returns whether they fit.
    fn reserve(&self, size: u64) -> io::Result<bool> {
        let mut used = self.used.lock();
        let disk = statvfs(&self.root)?;
        let used = used.get_or_insert_with(|| room::trim_chunks(&self.dir, u64::MAX));
        let limit = self.limit.min((disk.f_bavail * disk.f_frsize + *used) / DISK_DIVISOR);
        if size > limit / 4 * 3 {
            return Ok(false);
        }
        if *used + size > limit {
            // Each eviction lists the whole cache, so free more than is needed.
            *used = room::trim_chunks(&self.dir, (limit / 4 * 3).saturating_sub(size));
        }
        let fits = *used + size <= limit;
        *used += if fits { size } else { 0 };
        Ok(fits)
    }
}

impl ChunkStore for CachedStore {
    fn missing(&self, hashes: Vec<BlobHash>) -> Answer<Vec<BlobHash>> {
        self.source.missing(hashes)
    }

    fn put(&self, chunks: Vec<Bytes>) -> Answer<()> {
        self.source.put(chunks)
    }

    fn get(&self, hash: BlobHash) -> Answer<Bytes> {
        let (cache, dir, source) = (self.cache.clone(), self.dir.clone(), self.source.clone());
        Box::pin(async move {
            let path = dir.join(hash.to_string());
            if let Ok(Some(chunk)) = spawn_blocking(move || read_verified(&path, hash)).await {
                return Ok(chunk);
            }
            let chunk = source.get(hash).await?;
            let copy = chunk.clone();
            let _ = spawn_blocking(move || cache.insert(&dir, hash, &copy)).await;
            Ok(chunk)
        })
    }
}

fn read_verified(path: &Path, hash: BlobHash) -> Option<Bytes> {
    let file = Cache::open_entry(path).ok()?;
    let mut chunk = Vec::new();
    file.take(MAX_CHUNK_SIZE as u64).read_to_end(&mut chunk).ok()?;
    (BlobHash::of(&chunk) == hash).then(|| chunk.into())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use drigs_client::api::blob::MemoryStore;

    #[tokio::test]
    async fn chunks_are_private_verified_and_bounded() {
        let root = tempfile::tempdir().unwrap();
        let cache = Cache::new(root.path(), 8 * BLOCK_SIZE);
        let chunks: Vec<Bytes> = (0..30).map(|byte| vec![byte; 4000].into()).collect();
        let source = Arc::new(MemoryStore::default());
        source.put(chunks.clone()).await.unwrap();
        let online = cache.wrap("ann", source);
        for chunk in &chunks {
            assert_eq!(online.get(BlobHash::of(chunk)).await.unwrap(), chunk);
            assert!(room::trim_chunks(&cache.dir, u64::MAX) <= 8 * BLOCK_SIZE);
        }
        let last = BlobHash::of(&chunks[29]);
        let offline = |owner| cache.wrap(owner, Arc::new(MemoryStore::default())).get(last);
        assert_eq!(offline("ann").await.unwrap(), chunks[29]);
        assert!(offline("bob").await.is_err());

        fs::write(cache.root.join(format!("{}/{last}", BlobHash::of(b"ann"))), "corrupt").unwrap();
        assert!(offline("ann").await.is_err());
        assert_eq!(online.get(last).await.unwrap(), chunks[29]);
        assert_eq!(offline("ann").await.unwrap(), chunks[29]);
    }
}
