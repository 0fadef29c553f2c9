//! An in-memory chunk store for tests.

use std::{collections::BTreeMap, future::ready, sync::Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{handle::ChunkStore, messages::no_such_chunk};
use crate::api::error::ApiError;
use drigs_core::model::BlobHash;

#[derive(Debug, Default)]
pub struct MemoryStore {
    pub chunks: Mutex<BTreeMap<BlobHash, Bytes>>,
}

impl ChunkStore for MemoryStore {
    fn missing(
        &self,
        mut hashes: Vec<BlobHash>,
    ) -> BoxFuture<'static, Result<Vec<BlobHash>, ApiError>> {
        hashes.retain(|hash| !self.chunks.lock().unwrap().contains_key(hash));
        Box::pin(ready(Ok(hashes)))
    }

    fn put(&self, chunks: Vec<Bytes>) -> BoxFuture<'static, Result<(), ApiError>> {
        self.chunks.lock().unwrap().extend(chunks.into_iter().map(|it| (BlobHash::of(&it), it)));
        Box::pin(ready(Ok(())))
    }

    fn get(&self, hash: BlobHash) -> BoxFuture<'static, Result<Bytes, ApiError>> {
        let chunk = self.chunks.lock().unwrap().get(&hash).cloned();
        Box::pin(ready(chunk.ok_or_else(|| no_such_chunk(hash))))
    }
}
