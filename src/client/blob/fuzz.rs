//! The fuzz target for trees.

use std::{path::Path, sync::Arc};

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;

use super::format::{self, ChunkRef, Root};
use super::tree::{Store, Tree};
use crate::api::blob::MemoryStore;
use drigs_core::model::BlobHash;

/// Decodes `input` as each kind of chunk. A fuzzer cannot guess hashes, so `input` is also read as the listing of an otherwise
/// valid tree.
pub fn tree(input: &[u8]) {
    if let Ok(root) = Root::decode(input) {
        assert_eq!(root.encode(), input);
        root.summary(BlobHash([0; 32]));
    }
    drop(format::decode_index(input, 1000));
    drop(format::decode_data(&Bytes::copy_from_slice(input), 1000));

    let store = Arc::new(MemoryStore::default());
    let put = |chunk: Vec<u8>, size: u64| {
        let (hash, stored) = (BlobHash::of(&chunk), chunk.len() as u32);
        store.chunks.lock().expect("no other thread").insert(hash, chunk.into());
        ChunkRef { hash, size, stored }
    };
    let sequence = |data: &[u8]| {
        let size = data.len() as u64;
        let index = || put(format::encode_refs(&[put([&[0], data].concat(), size)]), size);
        Vec::from_iter((size > 0).then(index))
    };
    let mut buffer = BytesMut::from(input);
    let listed = std::iter::from_fn(|| format::decode_entry(&mut buffer).ok().flatten());
    let sizes: Vec<u64> = listed.map(|entry| entry.size()).collect();
    let contents = sequence(&vec![0; sizes.iter().map(|size| size % 256).sum::<u64>() as usize]);
    let root = Root { entries: sizes.len() as u64, stored: 0, listing: sequence(input), contents };
    let (hash, store): (_, Store) = (put(root.encode(), 0).hash, store.clone());

    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    drop(runtime.block_on(async {
        let tree = Tree::open(&store, hash).await?;
        let listed: Vec<_> = tree.entries().try_collect().await?;
        assert!(listed.iter().all(|it| it.entry.path.is_relative()));
        let path = listed.last().map_or(Path::new(""), |it| &it.entry.path);
        tree.read(tree.select(path).await?.range).try_collect::<Vec<_>>().await
    }));
}
