//! Remembers the chunks of uploaded files, so that unchanged files are not read again.
//!
//! Small files share chunks, so the cache holds *runs*: consecutive files whose contents begin and end at a chunk boundary. Where a
//! run ends depends only on names and sizes, so an upload has the same hash with and without the cache.

use std::{
    collections::BTreeMap,
    fs::Metadata,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::entry::{Entry, Sink};
use super::error::Result;
use super::format::{self, ChunkRef, REF_LEN};
use super::tree::Store;
use crate::api::blob::{MAX_BATCH_CHUNKS, MAX_CHUNK_SIZE};
use drigs_core::model::{BlobHash, Collect as _};

/// The chunks of each run, by a hash of its files' names, sizes and stamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatCache(BTreeMap<BlobHash, Arc<[ChunkRef]>>);

/// The metadata that, with the size, identifies one version of a file's contents.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    pub device: u64,
    pub inode: u64,
    pub modified: SystemTime,
    /// The time of the last change to the inode, which no program can set.
    pub changed: SystemTime,
}

/// An entry to upload. Without a stamp, it is always read.
#[derive(Clone, Debug)]
pub struct Stamped {
    pub entry: Entry,
    pub stamp: Option<Stamp>,
}

const MAGIC: &[u8] = b"DRIGSSTAT\x01";
/// The average size of a run in bytes. A larger file is a run by itself.
const RUN_BYTES: u64 = 4 << 20;
/// What each entry adds to the size of a run, besides its contents.
const ENTRY_BYTES: u64 = 16 << 10;
/// The coarsest resolution of file times, that of FAT. A file that changed more recently could change again and keep its stamp.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);
const CONCURRENT_QUERIES: usize = 4;

impl Stamp {
    /// The stamp of an entry without contents, such as a symbolic link.
    pub const EMPTY: Stamp =
        Stamp { device: 0, inode: 0, modified: UNIX_EPOCH, changed: UNIX_EPOCH };

    /// Returns the stamp of a regular file.
    pub fn of(file: &Metadata) -> Option<Stamp> {
        let changed =
            Duration::new(file.ctime().try_into().ok()?, file.ctime_nsec().try_into().ok()?);
        let (modified, changed) = (file.modified().ok()?, UNIX_EPOCH.checked_add(changed)?);
        file.is_file().then(|| Stamp { device: file.dev(), inode: file.ino(), modified, changed })
    }

    /// Whether any change after `now` gives the file another stamp, if it has no [writers](super::writers).
    pub fn is_settled(&self, now: SystemTime) -> bool {
        now.duration_since(self.modified.max(self.changed)).is_ok_and(|age| age >= TIME_RESOLUTION)
    }
}

impl StatCache {
    /// Adds `files` to `sink`, and returns the cache for the next upload. Calls `read` with the index of each file that is not
    /// cached, to add it. The store must have all cached chunks; see [`usable`](Self::usable).
    ///
    /// # Errors
    /// `read` or the sink fails.
    pub fn add_files(
        &self,
        files: &[Stamped],
        sink: &mut dyn Sink,
        read: &mut dyn FnMut(usize, &mut dyn Sink) -> Result<()>,
    ) -> Result<StatCache> {
        let (mut next, mut first) = (StatCache::default(), 0);
        sink.end_chunk()?;
        for run in runs(files) {
            // The age counts from before the read, during which the file may change.
            let (key, now) = (key(run), SystemTime::now());
            let entries: Vec<&Entry> = run.iter().map(|it| &it.entry).collect();
            let was_cached = match key.and_then(|key| self.0.get(&key)) {
                Some(chunks) => sink.add_stored(&entries, chunks)?,
                None => false,
            };
            if !was_cached {
                (first..first + run.len()).try_for_each(|index| read(index, sink))?;
            }
            first += run.len();
            let size: u64 = entries.iter().map(|it| it.size()).sum();
            let chunks = sink.end_chunk()?.filter(|it| format::total_size(it) == size);
            if run.iter().all(|it| it.stamp.is_some_and(|stamp| stamp.is_settled(now))) {
                next.0.extend(key.zip(chunks.map(Arc::from)));
            }
        }
        Ok(next)
    }

    /// Returns, for each of `files`, whether [`add_files`](Self::add_files) will read it.
    pub fn lacks(&self, files: &[Stamped]) -> Vec<bool> {
        let lacks = |run| key(run).is_none_or(|key| !self.0.contains_key(&key));
        runs(files).flat_map(|run| std::iter::repeat_n(lacks(run), run.len())).collect()
    }

    /// Returns the runs of `files` whose chunks `store` has, and protects those chunks like an upload.
    ///
    /// # Errors
    /// The store cannot be asked.
    pub async fn usable(&self, files: &[Stamped], store: &Store) -> Result<StatCache> {
        let known = runs(files).filter_map(|run| self.0.get_key_value(&key(run)?));
        let mut usable = StatCache(known.map(|(key, chunks)| (*key, chunks.clone())).into_map());
        let hashes: Vec<BlobHash> = usable.chunks().map(|it| it.hash).collect();
        let queries = hashes.chunks(MAX_BATCH_CHUNKS).map(|it| store.missing(it.to_vec()));
        let answers = stream::iter(Vec::from_iter(queries)).buffered(CONCURRENT_QUERIES).boxed();
        let missing = answers.try_concat().await?.into_set();
        usable.0.retain(|_, chunks| !chunks.iter().any(|it| missing.contains(&it.hash)));
        Ok(usable)
    }

    pub fn merge(&mut self, other: StatCache) {
        self.0.extend(other.0);
    }

    /// Returns the total size of the cached files in bytes.
    pub fn size(&self) -> u64 {
        self.chunks().map(|it| it.size).sum()
    }

    /// Returns `MAGIC (key:[u8; 32] count:u32le reference{count})* blake3:[u8; 32]`, with the references of `format.rs`.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        for (key, chunks) in &self.0 {
            bytes.extend(key.0);
            bytes.extend((chunks.len() as u32).to_le_bytes());
            bytes.extend(format::encode_refs(chunks));
        }
        bytes.extend(BlobHash::of(&bytes).0);
        bytes
    }

    /// Returns `None` if the bytes are damaged or in another format.
    pub fn decode(bytes: &[u8]) -> Option<StatCache> {
        let (body, checksum) = bytes.split_last_chunk::<32>()?;
        let mut rest = body.strip_prefix(MAGIC).filter(|_| BlobHash::of(body).0 == *checksum)?;
        let mut cache = StatCache::default();
        while !rest.is_empty() {
            let (key, tail) = rest.split_first_chunk::<32>()?;
            let (count, tail) = tail.split_first_chunk::<4>()?;
            let refs;
            (refs, rest) = tail.split_at_checked(u32::from_le_bytes(*count) as usize * REF_LEN)?;
            cache.0.insert(BlobHash(*key), format::decode_refs(refs, MAX_CHUNK_SIZE).ok()?.into());
        }
        Some(cache)
    }

    fn chunks(&self) -> impl Iterator<Item = &ChunkRef> {
        self.0.values().flat_map(|chunks| chunks.iter())
    }
}

/// Splits `files` after each one with a probability that grows with its size, so that a change moves no other boundary.
fn runs(files: &[Stamped]) -> impl Iterator<Item = &[Stamped]> {
    files.chunk_by(|file, next| {
        let [a, b, c, d, ..] = BlobHash::of(file.entry.path.as_os_str().as_bytes()).0;
        let draw = u64::from(u32::from_le_bytes([a, b, c, d])) % RUN_BYTES;
        draw >= file.entry.size().saturating_add(ENTRY_BYTES) && next.entry.size() < RUN_BYTES
    })
}

fn key(run: &[Stamped]) -> Option<BlobHash> {
    let mut hasher = blake3::Hasher::new();
    for file in run {
        let Stamp { device, inode, modified, changed } = file.stamp?;
        let path = file.entry.path.as_os_str().as_bytes();
        for number in [device, inode, file.entry.size(), path.len() as u64] {
            hasher.update(&number.to_le_bytes());
        }
        hasher.update(path);
        for time in [modified, changed] {
            hasher.update(&time.duration_since(UNIX_EPOCH).ok()?.as_nanos().to_le_bytes());
        }
    }
    Some(BlobHash(hasher.finalize().into()))
}
