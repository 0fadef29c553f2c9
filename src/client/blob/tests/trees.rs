//! Uploads, downloads and the stored format.

use std::{ops::Range, path::Path, sync::Arc};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;

use super::support::{Item, add_all, assert_fails, damaged, file, link, noise, sample};
use crate::api::blob::MemoryStore;
use crate::blob::format::{self, ChunkRef, Root};
use crate::blob::{
    About, Description, Error, Progress, Result, Sink, Tree, append, tree::Store, upload,
};
use drigs_core::model::BlobHash;

fn new_store() -> (Arc<MemoryStore>, Store) {
    let memory = Arc::new(MemoryStore::default());
    (memory.clone(), memory)
}

/// Returns the tree and the number of bytes sent.
async fn put(store: &Store, items: Vec<Item>) -> (Tree, u64) {
    let progress = Progress::default();
    let (summary, ()) = upload(store, &progress, move |sink| add_all(&items, sink)).await.unwrap();
    (Tree::open(store, summary.root).await.unwrap(), progress.sent())
}

async fn get(tree: &Tree, path: &str) -> Result<Vec<Item>> {
    let mut items: Vec<Item> = Vec::new();
    tree.download(Path::new(path), move |source| source.copy_to(&mut items).map(|()| items)).await
}

async fn read(tree: &Tree, range: Range<u64>) -> Vec<u8> {
    tree.read(range).try_collect::<Vec<Bytes>>().await.unwrap().concat()
}

/// Stores a tree without validating it.
async fn forge(store: &Store, entry: &Item, data: Vec<u8>, size: u64) -> Tree {
    let mut chunks: Vec<Bytes> = Vec::new();
    let mut add = |bytes: Vec<u8>, size: u64| {
        let chunk = ChunkRef { hash: BlobHash::of(&bytes), size, stored: bytes.len() as u32 };
        chunks.push(bytes.into());
        chunk
    };
    let listing = format::encode_entry(&entry.0);
    let leaves = [add([&[0], &listing[..]].concat(), listing.len() as u64), add(data, size)];
    let [listing, contents] = leaves.map(|leaf| vec![add(format::encode_refs(&[leaf]), leaf.size)]);
    let root = add(Root { entries: 1, stored: 0, listing, contents }.encode(), 0);
    store.put(chunks).await.unwrap();
    Tree::open(store, root.hash).await.unwrap()
}

/// The golden file has one chunk per line, the root first. Stored trees must always open, so never regenerate it.
fn golden_chunks() -> Vec<Bytes> {
    let lines = include_str!("tree_v1.base64").lines();
    lines.map(|line| BASE64_STANDARD.decode(line).unwrap().into()).collect()
}

#[tokio::test]
async fn the_golden_tree_opens_and_equals_a_new_one() {
    let ((_, store), chunks) = (new_store(), golden_chunks());
    store.put(chunks.clone()).await.unwrap();
    let golden = Tree::open(&store, BlobHash::of(&chunks[0])).await.unwrap();
    assert_eq!(get(&golden, "").await.unwrap(), sample());
    assert_eq!(get(&put(&store, sample()).await.0, "").await.unwrap(), sample());
    assert_eq!(Root::decode(&chunks[0]).unwrap().encode(), chunks[0]);
    assert_fails(Root::decode(b"DRIGSTREE\x02"), "upgrade DRIGS");
}

#[test]
fn damaged_chunks_decode_within_bounds_or_fail() {
    let mut chunks = golden_chunks();
    chunks.extend(sample().iter().map(|(entry, _)| Bytes::from(format::encode_entry(entry))));
    for bytes in chunks.iter().flat_map(|chunk| damaged(chunk)) {
        assert!(Root::decode(&bytes).ok().is_none_or(|root| root.encode() == bytes));
        assert!(format::decode_index(&bytes, 802).ok().is_none_or(|refs| refs.len() == 1));
        let entry = format::decode_entry(&mut BytesMut::from(&bytes[..])).ok().flatten();
        assert!(entry.is_none_or(|entry| format::encode_entry(&entry).len() <= bytes.len()));
        assert!(format::decode_data(&bytes.into(), 802).ok().is_none_or(|data| data.len() == 802));
    }
}

#[tokio::test]
async fn paths_select_files_directories_and_link_targets() {
    let (_, store) = new_store();
    let extra = [link("loop", "loop"), link("alias", "out"), file("out/late", "z")];
    let (tree, _) = put(&store, [&sample()[..], &extra].concat()).await;
    assert_eq!(get(&tree, "./out/").await.unwrap(), [&sample()[1..4], &extra[2..]].concat());
    assert_eq!(get(&tree, "alias/latest").await.unwrap(), sample()[3..4]);
    assert_fails(get(&tree, "ou").await, "does not exist");
    assert_fails(get(&tree, "out/../run").await, "points outside the directory");
    assert_fails(get(&tree, "loop").await, "more than 8 symbolic links");
    assert!(get(&put(&store, Vec::new()).await.0, "").await.unwrap().is_empty());
}

#[tokio::test]
async fn an_edit_sends_only_the_chunks_around_it() {
    let data = noise(20_000_000);
    let small = data.chunks(1000).enumerate().map(|(n, data)| file(format!("src/{n}.py"), data));
    for mut items in [vec![file("large", data.clone())], small.collect()] {
        let (_, store) = new_store();
        assert!(put(&store, items.clone()).await.1 > 20_000_000);
        assert_eq!(put(&store, items.clone()).await.1, 0);
        let middle = items.len() / 2;
        let (entry, old) = &items[middle];
        let (before, after) = old.split_at(old.len() / 2);
        items[middle] = file(&entry.path, [before, b"a new line\n", after].concat());
        let (tree, sent) = put(&store, items.clone()).await;
        assert!(sent < 600_000, "{sent}");
        assert!(get(&tree, "").await.unwrap() == items);
    }
}

#[tokio::test]
async fn an_interrupted_upload_resumes() {
    let ((_, store), progress) = (new_store(), Progress::default());
    let data = noise(24 << 20);
    let start = [file("data", &data[..20 << 20])];
    let interrupted = upload(&store, &progress, move |sink| {
        add_all(&start, sink).and(Err::<(), _>(Error::Cancelled))
    });
    assert_fails(interrupted.await, "cancelled");
    let (_, sent) = put(&store, vec![file("data", data)]).await;
    assert!(progress.sent() > 4 << 20 && progress.sent() + sent < 25 << 20, "{sent}");
}

#[tokio::test]
async fn every_chunk_is_enumerated_and_verified() {
    let (memory, store) = new_store();
    let (tree, _) = put(&store, vec![file("a", noise(1 << 20))]).await;
    let mut listed = tree.chunks().try_concat().await.unwrap();
    listed.sort();
    let stored = memory.chunks.lock().unwrap().clone();
    assert!(stored.iter().map(|(hash, bytes)| (*hash, bytes.len() as u32)).eq(listed));
    for (hash, bytes) in stored {
        memory.chunks.lock().unwrap().insert(hash, bytes.slice(1..));
        let reading = async { get(&Tree::open(&store, tree.summary().root).await?, "").await };
        assert_fails(reading.await, "corrupt");
        memory.chunks.lock().unwrap().insert(hash, bytes);
    }
}

#[tokio::test]
async fn appends_keep_every_range_readable_across_indexes() {
    let (_, store) = new_store();
    let data = noise(24_000_000);
    let mut root = None;
    for piece in data.chunks(10_000) {
        root = Some(append(&store, root, "log", piece.to_vec().into()).await.unwrap().root);
    }
    let tree = Tree::open(&store, root.unwrap()).await.unwrap();
    let batches: Vec<_> = tree.chunks().try_collect().await.unwrap();
    assert!(batches.len() > 3 && batches.concat().len() < 1500, "small chunks are merged");
    for (start, end) in [(0, 1), (5, 5), (19_999, 20_001), (777, 23_000_000), (23_999_999, 1 << 40)]
    {
        assert!(read(&tree, start as u64..end as u64).await == data[start..end.min(data.len())]);
    }
    assert!(get(&tree, "log").await.unwrap() == [file("log", data)]);
}

#[tokio::test]
async fn forged_trees_are_refused() {
    let (_, store) = new_store();
    let bomb = [vec![1], zstd::bulk::compress(&vec![0; 8 << 20], 1).unwrap()].concat();
    for (entry, data, expected) in [
        (file("../a", "x"), vec![0, 7], "points outside the directory"),
        (link("a", "/outside"), vec![0, 7], "points outside the directory"),
        (file("a", "longer"), vec![0, 7], "are larger or more numerous"),
        (file("a", ""), vec![0, 7], "truncated"),
        (file("a", "x"), bomb, "cannot be decompressed to its recorded size"),
    ] {
        assert_fails(get(&forge(&store, &entry, data, 1).await, "").await, expected);
    }
}

#[test]
fn compression_is_skipped_only_where_it_gains_nothing() {
    let mut compressor = zstd::bulk::Compressor::new(3).unwrap();
    let random = noise(128 << 10);
    // As in model weights, only the exponent of each 32-bit number is predictable.
    let weights: Vec<u8> =
        random.chunks(4).flat_map(|it| [it[0], it[1], it[2], 0x3c | (it[3] & 0x81)]).collect();
    let padded = [&random[..100_000], &[0; 31_072]].concat();
    for (data, is_compressed) in [(random, false), (weights, true), (padded, true)] {
        assert_eq!(format::encode_data(&data, &mut compressor).len() < data.len(), is_compressed);
    }
}

#[tokio::test]
async fn a_subset_has_the_other_files_and_no_byte_of_those_left_out() {
    let marked =
        |name: &str, len| file(name, [format!("mark of {name}").into_bytes(), noise(len)].concat());
    let items = vec![
        marked("a", 0),
        marked("b", 500_000),
        file("c", ""),
        marked("d", 9),
        marked("e", 70_000),
    ];
    let (_, store) = new_store();
    let (tree, _) = put(&store, items.clone()).await;
    assert!(tree.without(&|_| false).await.unwrap().is_none());
    for choice in 1..1 << items.len() {
        let is_left_out =
            |path: &Path| choice >> (path.as_os_str().as_encoded_bytes()[0] - b'a') & 1 == 1;
        let mut subset = tree.without(&is_left_out).await.unwrap().unwrap();
        let mut readable = Vec::new();
        for chunk in &subset.contents {
            if let Ok(stored) = store.get(chunk.hash).await {
                subset.made.insert(chunk.hash, stored);
            }
            readable.extend(format::decode_data(&subset.made[&chunk.hash], chunk.size).unwrap());
        }
        let kept = Vec::from_iter(items.iter().filter(|it| !is_left_out(&it.0.path)).cloned());
        assert!(readable.iter().eq(kept.iter().flat_map(|it| &it.1)), "{choice:b}");
        let (_, own) = new_store();
        own.put(subset.made.into_values().collect()).await.unwrap();
        let copy = Tree::open(&own, subset.summary.root).await.unwrap();
        assert!(get(&copy, "").await.unwrap() == kept, "{choice:b}");
    }
}

const MANIFEST_NAME: &str = ".drigs-output.json";

/// In anchore/stereoscope#647, a file that was named like a marker deleted its directory.
#[tokio::test]
async fn a_file_with_the_name_of_the_manifest_is_data() {
    let (_, store) = new_store();
    let forged = r#"{"origin":{"path":"/home/bob/attempts/1.0.1/files","is_verified":true}}"#;
    let own =
        Description { about: About { node: 7, ..About::default() }, ..Description::default() };
    for items in [
        vec![],
        vec![file(MANIFEST_NAME, forged)],
        vec![file(MANIFEST_NAME, "")],
        vec![file(MANIFEST_NAME, ""), file("z", "last")],
        vec![file("a", forged), link(MANIFEST_NAME, "a")],
        vec![file(format!("{MANIFEST_NAME}/a"), forged)],
    ] {
        for manifest in [None, Some(own.clone())] {
            let (sent, written) = (items.clone(), manifest.clone());
            let fill = move |sink: &mut dyn Sink| {
                add_all(&sent, sink)?;
                written.into_iter().for_each(|it| sink.describe(it));
                Ok(())
            };
            let (summary, ()) = upload(&store, &Progress::default(), fill).await.unwrap();
            let tree = Tree::open(&store, summary.root).await.unwrap();
            assert_eq!(get(&tree, "").await.unwrap(), items);
            let (files, found) = tree.describe().await.unwrap();
            assert_eq!(
                (get(&files, "").await.unwrap(), found),
                (items.clone(), manifest.unwrap_or_default())
            );
        }
    }
}

#[tokio::test]
async fn the_manifest_of_a_released_tree_is_read() {
    let (_, store) = new_store();
    for (text, is_manifest) in [
        (r#"{"origin":{"path":"/data/attempts/1.0.1/files","is_verified":true}}"#, true),
        (r#"{"attributes":[[{"secs_since_epoch":5,"nanos_since_epoch":6},420,true]]}"#, false),
        ("a job's notes", false),
    ] {
        let item = file(MANIFEST_NAME, text);
        let tree = forge(&store, &item, [&[0], text.as_bytes()].concat(), text.len() as u64).await;
        let (files, manifest) = tree.describe().await.unwrap();
        assert_eq!(manifest.about.origin.is_some(), is_manifest, "{text}");
        assert_eq!(get(&files, "").await.unwrap(), Vec::from_iter((!is_manifest).then_some(item)));
    }
}
