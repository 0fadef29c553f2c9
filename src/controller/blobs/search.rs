//! Finds chunks without a repository's index: on a follower, under a former cluster ID, in a pack that a former leader has
//! rewritten, or in a data directory that is being backed up.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use parking_lot::Mutex;

use super::{
    backend::{Backend, CONCURRENT_HEADERS, Key, Object, Pack, Place, failed},
    config::Bucket,
};
use drigs_client::api::ApiError;

/// The contents of the packs whose headers were read.
#[derive(Default)]
pub struct PackSearch {
    known: Mutex<Known>,
    /// Held while headers are read, so that concurrent searches read each once.
    listing: tokio::sync::Mutex<()>,
}

/// Packs and chunks by the prefix of their backend.
#[derive(Default)]
struct Known {
    packs: BTreeSet<(String, Pack)>,
    places: BTreeMap<String, BTreeMap<Key, Vec<Place>>>,
    was_used: bool,
}

impl PackSearch {
    /// Reads a chunk from the packs that are already known.
    pub async fn read(&self, backend: &Backend, key: Key) -> Result<Option<Bytes>, ApiError> {
        let places = {
            let mut known = self.known.lock();
            known.was_used = true;
            known.places.get(&backend.prefix).and_then(|it| it.get(&key)).cloned()
        };
        for place in places.unwrap_or_default().into_iter().rev() {
            if let Some(chunk) = backend.read(Object { key, place }).await? {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    /// Lists the packs of the chunk's owner, reads the headers of new ones, and then [reads](Self::read) the chunk.
    pub async fn search(&self, backend: &Backend, key: Key) -> Result<Option<Bytes>, ApiError> {
        let guard = self.listing.lock().await;
        let mut packs = backend.packs(key.0).await?;
        packs.retain(|(pack, _)| {
            !self.known.lock().packs.contains(&(backend.prefix.clone(), *pack))
        });
        let source = backend.clone();
        let list = move |(pack, len): (Pack, u64)| {
            let source = source.clone();
            async move { source.list_pack(pack, len).await.map(|chunks| (pack, chunks)) }
        };
        let mut headers =
            stream::iter(packs).map(list).buffer_unordered(CONCURRENT_HEADERS).boxed();
        while let Some((pack, chunks)) = headers.try_next().await? {
            let mut known = self.known.lock();
            known.packs.insert((backend.prefix.clone(), pack));
            let places = known.places.entry(backend.prefix.clone()).or_default();
            for (Object { key, place }, _) in chunks {
                places.entry(key).or_default().push(place);
            }
        }
        drop(guard);
        self.read(backend, key).await
    }

    /// Frees the memory if nothing was read since the previous call.
    pub fn release_if_idle(&self) {
        let Ok(_guard) = self.listing.try_lock() else { return };
        let mut known = self.known.lock();
        if !std::mem::take(&mut known.was_used) {
            *known = Known::default();
        }
    }

    /// Reads a chunk that any of `cluster_ids` has written to the bucket. The cheapest requests come first.
    pub async fn in_bucket(
        &self,
        bucket: &Bucket,
        cluster_ids: &[String],
        key: Key,
    ) -> Result<Option<Bytes>, ApiError> {
        let backend = |id: &String| Backend::bucket(bucket.client.clone(), &bucket.prefix, id);
        let backends: Vec<Backend> = cluster_ids.iter().map(backend).collect();
        for backend in &backends {
            if let Some(chunk) = self.read(backend, key).await? {
                return Ok(Some(chunk));
            }
        }
        for backend in &backends {
            if let Some(chunk) = search_alone(bucket, backend, key).await? {
                return Ok(Some(chunk));
            }
            if let Some(chunk) = self.search(backend, key).await? {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

/// Reads a chunk that has an object of its own. Finding the object's key costs a LIST request.
async fn search_alone(
    bucket: &Bucket,
    backend: &Backend,
    key: Key,
) -> Result<Option<Bytes>, ApiError> {
    let prefix = backend.stem(key);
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
