//! Downloads of a [`Layer`].

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use futures::future::BoxFuture;

use super::support::{Item, add_all, directory, file, link, noise};
use crate::api::{
    ApiError,
    blob::{ChunkStore, MemoryStore},
};
use crate::blob::{Layer, Progress, Tree, tree::Store, upload};
use drigs_core::model::BlobHash;

#[derive(Default)]
struct CountingStore {
    memory: MemoryStore,
    reads: AtomicUsize,
}

impl ChunkStore for CountingStore {
    fn missing(
        &self,
        hashes: Vec<BlobHash>,
    ) -> BoxFuture<'static, Result<Vec<BlobHash>, ApiError>> {
        self.memory.missing(hashes)
    }

    fn put(&self, chunks: Vec<Bytes>) -> BoxFuture<'static, Result<(), ApiError>> {
        self.memory.put(chunks)
    }

    fn get(&self, hash: BlobHash) -> BoxFuture<'static, Result<Bytes, ApiError>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.memory.get(hash)
    }
}

#[tokio::test]
async fn each_chunk_is_read_once_whatever_the_order_of_the_files() {
    let data = noise(300_000);
    let shuffled =
        |(index, data): (usize, &[u8])| file(format!("{}/{}", index % 7, index * 101 % 300), data);
    let mut items = Vec::from_iter(data.chunks(1000).enumerate().map(shuffled));
    items.extend([directory("3/empty"), file("4/nothing", ""), link("5/latest", "5")]);
    let (counting, sent) = (Arc::new(CountingStore::default()), items.clone());
    let (store, progress): (Store, _) = (counting.clone(), Progress::default());
    let (summary, ()) = upload(&store, &progress, move |sink| add_all(&sent, sink)).await.unwrap();
    let layer = Layer::listed(Tree::open(&store, summary.root).await.unwrap()).await.unwrap();
    counting.reads.store(0, Ordering::Relaxed);

    let mut found: Vec<Item> = Vec::new();
    let download = layer.download(move |source| source.copy_to(&mut found).map(|()| found));
    let mut found = download.await.unwrap();

    for list in [&mut items, &mut found] {
        list.sort_by(|a, b| a.0.path.cmp(&b.0.path));
    }
    assert_eq!(found, items);
    let (reads, chunks) =
        (counting.reads.load(Ordering::Relaxed), counting.memory.chunks.lock().unwrap().len());
    assert!(reads <= chunks, "{reads} reads of {chunks} chunks");
}
