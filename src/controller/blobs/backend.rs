//! Reads and writes chunks (pieces of job data, named by their hash) as files on this controller's disk or objects in an S3 bucket.

use std::{
    fmt::Display,
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Once},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt as _, PutPayload, local::LocalFileSystem, path::Path,
};
use parking_lot::Mutex;

use super::{
    directory::Directory,
    pack::{self, PackName, Slot},
};
use crate::calls::replica::unavailable;
use crate::store::backup_blobs::Namespace;
use drigs_client::api::{ApiError, ErrorKind, blob::MAX_CHUNK_SIZE};
use drigs_core::model::BlobHash;

/// Identifies a chunk by its owner's namespace and the hash of its content.
pub type Key = (Namespace, BlobHash);

/// One stored copy of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Object {
    pub key: Key,
    pub place: Place,
}

/// Where a copy of a chunk is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In a file or object of its own. `version` is 0 on disk. In S3 it is random for each write and part of the object key, so
    /// that a delayed request to delete an old copy cannot delete a newer one.
    Alone {
        version: u64,
    },
    Packed(Slot),
}

/// Identifies a [pack].
pub type Pack = (Namespace, PackName);

#[derive(Clone)]
pub struct Backend {
    store: Arc<dyn ObjectStore>,
    /// Empty on a disk.
    pub prefix: String,
    /// The local directory to which chunks are written, or `None` if they are in S3.
    pub directory: Option<Arc<Directory>>,
}

/// Number of pack headers that are read at a time.
pub const CONCURRENT_HEADERS: usize = 32;
/// Minimum interval between log lines about I/O errors.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

impl Backend {
    pub async fn disk(path: PathBuf) -> Result<Backend, ApiError> {
        blocking(move || {
            let directory = Directory::open(std::path::absolute(path)?)?;
            // Without `with_fsync`, nothing is synced. With it, a file is synced before its rename, and its directory after.
            let store = LocalFileSystem::new_with_prefix(&directory.path)?.with_fsync(true);
            Ok(Backend {
                store: Arc::new(store),
                prefix: String::new(),
                directory: Some(Arc::new(directory)),
            })
        })
        .await
    }

    /// Returns a backend that stores one cluster's chunks in an S3 bucket, under `PREFIX/CLUSTER_ID`.
    pub fn bucket(store: Arc<dyn ObjectStore>, prefix: &Path, cluster_id: &str) -> Backend {
        Backend { store, prefix: format!("{prefix}/{cluster_id}"), directory: None }
    }

    /// Returns a backend that only reads the chunk directory at `path`, and leaves its temporary files alone.
    pub fn read_only(path: &std::path::Path) -> Result<Backend, ApiError> {
        let store = Arc::new(LocalFileSystem::new_with_prefix(path).map_err(failed)?);
        Ok(Backend { store, prefix: String::new(), directory: None })
    }

    /// Lists all chunks with their sizes. Other files and keys are ignored.
    pub fn list(&self) -> BoxStream<'static, Result<Vec<(Object, u32)>, ApiError>> {
        let this = self.clone();
        let listing = self.store.list(Some(&Path::from(self.prefix.as_str()))).map_err(failed);
        let contents = listing.map_ok(move |meta| {
            let this = this.clone();
            async move {
                let Some(pack) = this.parse_pack(&meta) else {
                    return Ok(Vec::from_iter(this.parse(&meta)));
                };
                match this.list_pack(pack, meta.size).await {
                    // Repair replaces the chunks behind a bad sector.
                    Err(_) if this.directory.is_some() => Ok(Vec::new()),
                    result => result,
                }
            }
        });
        contents.try_buffer_unordered(CONCURRENT_HEADERS).boxed()
    }

    /// Lists a user's packs with their sizes.
    pub async fn packs(&self, namespace: Namespace) -> Result<Vec<(Pack, u64)>, ApiError> {
        let prefix = Path::from(format!("{}/{namespace}/{}", self.prefix, pack::DIRECTORY));
        let all: Vec<_> = self.store.list(Some(&prefix)).map_err(failed).try_collect().await?;
        Ok(all.iter().filter_map(|meta| Some((self.parse_pack(meta)?, meta.size))).collect())
    }

    /// Lists the chunks, with their sizes, of a pack of `len` bytes. A pack that is gone or has no valid header has none.
    pub async fn list_pack(&self, pack: Pack, len: u64) -> Result<Vec<(Object, u32)>, ApiError> {
        let ((namespace, name), path) = (pack, self.pack_path(pack));
        let header = match len > name.header_len() {
            true => self.read_range(&path, 0..name.header_len()).await?,
            false => Some(Bytes::new()),
        };
        let Some(header) = header else { return Ok(Vec::new()) };
        let slots = name.slots(&header, len).unwrap_or_else(|| {
            tracing::warn!(%path, "ignoring a pack of job data whose header is damaged");
            Vec::new()
        });
        let object = |(hash, slot): (BlobHash, Slot)| {
            (Object { key: (namespace, hash), place: Place::Packed(slot) }, slot.size)
        };
        Ok(slots.into_iter().map(object).collect())
    }

    /// Returns a chunk, or `None` if the object is absent or corrupt.
    pub async fn read(&self, object: Object) -> Result<Option<Bytes>, ApiError> {
        let chunk = match object.place {
            Place::Alone { .. } => self.read_all(&self.path(object), MAX_CHUNK_SIZE as u64).await?,
            Place::Packed(slot) => self.read_range(&self.path(object), slot.range()).await?,
        };
        Ok(chunk.filter(|chunk| BlobHash::of(chunk) == object.key.1))
    }

    /// Returns a whole pack without verifying it, or `None` if it is absent.
    pub async fn read_pack(&self, pack: Pack) -> Result<Option<Bytes>, ApiError> {
        self.read_all(&self.pack_path(pack), u32::MAX.into()).await
    }

    /// Stores chunks durably in one file or object, which is a pack if they are several. Returns their places in the same order.
    pub async fn write(
        &self,
        namespace: Namespace,
        chunks: &[(BlobHash, Bytes)],
    ) -> Result<Vec<Object>, ApiError> {
        let (header, places) = match chunks {
            [(hash, _)] => {
                let version = if self.directory.is_some() { 0 } else { rand::random() };
                (None, vec![(*hash, Place::Alone { version })])
            }
            _ => {
                let header = pack::header(chunks);
                let slots = PackName::new(chunks.len()).slots(&header, u64::MAX);
                let slots = slots.filter(|it| it.len() == chunks.len());
                let slots = slots.ok_or_else(|| failed("a chunk is empty or too large"))?;
                let places = slots.into_iter().map(|(hash, slot)| (hash, Place::Packed(slot)));
                (Some(header), places.collect())
            }
        };
        let object = |(hash, place)| Object { key: (namespace, hash), place };
        let objects: Vec<Object> = places.into_iter().map(object).collect();
        let Some(path) = objects.first().map(|it| self.path(*it)) else { return Ok(objects) };
        if let Some(directory) = self.directory.clone() {
            let path = path.clone();
            blocking(move || directory.create_parents(path.as_ref())).await?;
        }
        let parts = header.into_iter().chain(chunks.iter().map(|(_, chunk)| chunk.clone()));
        self.store
            .put(&path, PutPayload::from_iter(Vec::from_iter(parts)))
            .await
            .map_err(failed)?;
        Ok(objects)
    }

    /// Deletes files or objects. Waits for every deletion on the disk to finish, even if one of them fails.
    pub async fn delete(&self, paths: Vec<Path>) -> Result<(), ApiError> {
        let paths = stream::iter(paths).map(Ok).boxed();
        let results: Vec<_> = self.store.delete_stream(paths).collect().await;
        results.into_iter().try_for_each(|result| match result {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) if self.directory.is_some() => Err(failed(error)),
            Err(error) => Err(failed(format_args!(
                "{error}; if the store cannot delete several objects in one request, set AWS_DISABLE_BULK_DELETE=true"
            ))),
        })
    }

    /// Returns the file or object that holds a copy.
    pub fn path(&self, Object { key, place }: Object) -> Path {
        match place {
            Place::Packed(slot) => self.pack_path((key.0, slot.pack)),
            Place::Alone { .. } if self.prefix.is_empty() => Path::from(key.0.path(key.1)),
            Place::Alone { version } => Path::from(format!("{}.{version:016x}", self.stem(key))),
        }
    }

    pub fn pack_path(&self, (namespace, name): Pack) -> Path {
        Path::from(format!("{}/{namespace}/{}/{name}", self.prefix, pack::DIRECTORY))
    }

    /// Returns the common start of the object keys of a chunk's copies that are [alone](Place::Alone).
    pub fn stem(&self, (namespace, hash): Key) -> Path {
        Path::from(format!("{}/{}", self.prefix, namespace.path(hash)))
    }

    /// Returns the chunk that is alone in an object, with its size.
    pub fn parse(&self, meta: &ObjectMeta) -> Option<(Object, u32)> {
        let (namespace, name) = split(meta)?;
        let (hash, version) = name.split_once('.').unwrap_or((name, "0"));
        let place = Place::Alone { version: u64::from_str_radix(version, 16).ok()? };
        let object = Object { key: (namespace, hash.parse().ok()?), place };
        (self.path(object) == meta.location).then_some((object, meta.size.try_into().ok()?))
    }

    fn parse_pack(&self, meta: &ObjectMeta) -> Option<Pack> {
        let (namespace, name) = split(meta)?;
        Some((namespace, PackName::parse(name)?)).filter(|it| self.pack_path(*it) == meta.location)
    }

    /// Returns `None` if the object is absent or larger than `limit`.
    async fn read_all(&self, path: &Path, limit: u64) -> Result<Option<Bytes>, ApiError> {
        match self.store.get(path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(failed(error)),
            Ok(found) if found.meta.size > limit => Ok(None),
            Ok(found) => found.bytes().await.map(Some).map_err(failed),
        }
    }

    async fn read_range(&self, path: &Path, range: Range<u64>) -> Result<Option<Bytes>, ApiError> {
        match self.store.get_range(path, range.clone()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            // HTTP lets a server or proxy ignore the range. The error's type is private.
            Err(error) if error.to_string().contains("non-partial response") => {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    tracing::warn!(
                        "the S3 server ignores the Range header, so each read fetches a whole pack"
                    );
                });
                let whole = self.read_all(path, u32::MAX.into()).await?;
                let range = range.start as usize..range.end as usize;
                Ok(whole.and_then(|it| it.get(range).map(Bytes::copy_from_slice)))
            }
            result => result.map(Some).map_err(failed),
        }
    }
}

/// Returns the namespace and the file name of `NAMESPACE/DIRECTORY/NAME`.
fn split(meta: &ObjectMeta) -> Option<(Namespace, &str)> {
    let mut parts = meta.location.as_ref().rsplit('/');
    let name = parts.next()?;
    Some((Namespace(u128::from_str_radix(parts.nth(1)?, 16).ok()?), name))
}

/// Runs file system calls or hashing off the async runtime's threads.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    drigs_client::spawn_blocking(work).await.map_err(unavailable)?.map_err(failed)
}

/// Converts a storage I/O error to an API error. Also logs it, because the client never sees the error if the operation succeeds on
/// a majority of the controllers.
pub fn failed(cause: impl Display) -> ApiError {
    static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let cause = cause.to_string().replace('\n', " ");
    let mut warned_at = WARNED_AT.lock();
    if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!(error = cause, "chunk storage I/O failed");
    }
    ApiError::new(
        ErrorKind::Unavailable,
        format!("cannot access the controller's --storage: {cause}"),
    )
}
