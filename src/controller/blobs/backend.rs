//! Reads and writes chunks (pieces of job data, named by their hash) as files on this controller's disk or objects in an S3 bucket.

use std::{
    fmt::Display,
    io,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt as _,
    list::{PaginatedListOptions, PaginatedListStore as _},
    local::LocalFileSystem,
    path::Path,
};

use super::{config::Bucket, directory::Directory};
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
    /// A number that distinguishes copies of the same chunk in S3; always 0 on disk. Each S3 write puts a new random number in the
    /// object key, so that a delayed request to delete an old copy cannot delete a newer one.
    pub version: u64,
}

#[derive(Clone)]
pub struct Backend {
    store: Arc<dyn ObjectStore>,
    prefix: String,
    /// The local directory with the chunks, or `None` if they are in S3.
    pub directory: Option<Arc<Directory>>,
}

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

    /// Lists all chunks with their sizes. Other files and keys are ignored.
    pub fn list(&self) -> BoxStream<'static, Result<(Object, u32), ApiError>> {
        let this = self.clone();
        let listing = self.store.list(Some(&Path::from(self.prefix.as_str()))).map_err(failed);
        listing.try_filter_map(move |meta| std::future::ready(Ok(this.parse(&meta)))).boxed()
    }

    /// Returns a chunk, or `None` if the object is absent or corrupt.
    pub async fn read(&self, object: Object) -> Result<Option<Bytes>, ApiError> {
        let found = match self.store.get(&self.path(object)).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            result => result.map_err(failed)?,
        };
        if found.meta.size > MAX_CHUNK_SIZE as u64 {
            return Ok(None);
        }
        let chunk = found.bytes().await.map_err(failed)?;
        Ok((BlobHash::of(&chunk) == object.key.1).then_some(chunk))
    }

    /// Stores a chunk durably.
    pub async fn write(&self, key: Key, chunk: Bytes) -> Result<Object, ApiError> {
        let version = match self.directory.clone() {
            Some(directory) => {
                blocking(move || directory.create_parents(&key.0.path(key.1))).await?;
                0
            }
            None => rand::random(),
        };
        let object = Object { key, version };
        self.store.put(&self.path(object), chunk.into()).await.map_err(failed)?;
        Ok(object)
    }

    /// Deletes stored copies of chunks. Waits for every deletion on the disk to finish, even if one of them fails.
    pub async fn delete(&self, objects: &[Object]) -> Result<(), ApiError> {
        let paths: Vec<_> = objects.iter().map(|object| Ok(self.path(*object))).collect();
        let results: Vec<_> = self.store.delete_stream(stream::iter(paths).boxed()).collect().await;
        results.into_iter().try_for_each(|result| match result {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) if self.directory.is_some() => Err(failed(error)),
            Err(error) => Err(failed(format_args!(
                "{error}; if the store cannot delete several objects in one request, set AWS_DISABLE_BULK_DELETE=true"
            ))),
        })
    }

    fn path(&self, Object { key: (namespace, hash), version }: Object) -> Path {
        Path::from(match self.directory {
            Some(_) => namespace.path(hash),
            None => format!("{}/{}.{version:016x}", self.prefix, namespace.path(hash)),
        })
    }

    fn parse(&self, meta: &ObjectMeta) -> Option<(Object, u32)> {
        let mut parts = meta.location.as_ref().rsplit('/');
        let name = parts.next()?;
        let (hash, version) = name.split_once('.').unwrap_or((name, "0"));
        let namespace = Namespace(u128::from_str_radix(parts.nth(1)?, 16).ok()?);
        let version = u64::from_str_radix(version, 16).ok()?;
        let object = Object { key: (namespace, hash.parse().ok()?), version };
        (self.path(object) == meta.location).then_some((object, meta.size.try_into().ok()?))
    }
}

/// Reads a chunk from S3 without the in-memory chunk index. Finding the chunk's object key costs an extra LIST request.
pub async fn search(
    bucket: &Bucket,
    cluster_id: &str,
    key: Key,
) -> Result<Option<Bytes>, ApiError> {
    let backend = Backend::bucket(bucket.client.clone(), &bucket.prefix, cluster_id);
    let prefix = Path::from(format!("{}/{}", backend.prefix, key.0.path(key.1)));
    let page = bucket.client.list_paginated(Some(prefix.as_ref()), PaginatedListOptions::default());
    for meta in page.await.map_err(failed)?.result.objects {
        if let Some((object, _)) = backend.parse(&meta)
            && let Some(chunk) = backend.read(Object { key, ..object }).await?
        {
            return Ok(Some(chunk));
        }
    }
    Ok(None)
}

/// Runs file system calls or hashing off the async runtime's threads.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work).await.map_err(unavailable)?.map_err(failed)
}

/// Converts a storage I/O error to an API error. Also logs it, because the client never sees the error if the operation succeeds on
/// a majority of the controllers.
fn failed(cause: impl Display) -> ApiError {
    static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let cause = cause.to_string().replace('\n', " ");
    let mut warned_at = WARNED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!(error = cause, "chunk storage I/O failed");
    }
    ApiError::new(
        ErrorKind::Unavailable,
        format!("cannot access the controller's --storage: {cause}"),
    )
}
