//! Tests of one repository. `tests/remote/test_storage.py` tests whole clusters.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{TryStreamExt as _, future::join_all};
use object_store::{ObjectStore as _, memory::InMemory};
use tempfile::TempDir;

use super::{
    backend::{Backend, Key, Place},
    index::{Expiry, Marks, REFUSED_GRACE},
    repository::{Options, Purpose, Repository},
    search::PackSearch,
};
use crate::store::backup_blobs::Namespace;
use drigs_client::api::{
    ApiError,
    blob::{ChunkHold, is_full},
};
use drigs_core::model::{BlobHash, Bytes};

const GRACE: Duration = Duration::from_secs(3600);

fn key(text: &str) -> Key {
    (Namespace::of(&"ann".into()), BlobHash::of(text.as_bytes()))
}

fn options() -> Options {
    Options { reserve: Some(Bytes(0)), ..Options::default() }
}

async fn disk(dir: &TempDir) -> Arc<Repository> {
    let backend = Backend::disk(dir.path().join("blobs")).await.unwrap();
    Repository::open(backend, options()).await.unwrap()
}

async fn bucket(store: &Arc<InMemory>, cluster_id: &str) -> Arc<Repository> {
    let backend = Backend::bucket(store.clone(), &"prefix".into(), cluster_id);
    Repository::open(backend, options()).await.unwrap()
}

async fn upload(
    to: &Arc<Repository>,
    text: &'static str,
    quota: Option<Bytes>,
) -> Result<(), ApiError> {
    to.put(&"ann".into(), vec![text.into()], Purpose::Upload { quota, leaves_room: false }).await
}

async fn holds(repository: &Repository, text: &str, hold: ChunkHold) -> bool {
    repository.hold(key(text).0, vec![key(text).1], hold).await.unwrap().is_empty()
}

async fn has(repository: &Repository, text: &str) -> bool {
    repository.get(key(text)).await.unwrap().is_some()
}

/// Deletes what is garbage when the time `after` has passed.
async fn sweep(repository: &Repository, marks: &Marks, after: Duration) {
    let keys = repository.index().page(None);
    repository
        .sweep(keys, marks, Expiry { now: Instant::now() + after, grace: GRACE })
        .await
        .unwrap();
    repository.compact().await.unwrap();
}

/// Writes the chunks in one request, and so in one pack.
async fn upload_all(to: &Arc<Repository>, texts: &[&'static str]) {
    let chunks = texts.iter().map(|it| (*it).into()).collect();
    to.put(&"ann".into(), chunks, Purpose::Upload { quota: None, leaves_room: false })
        .await
        .unwrap();
}

/// Deletes everything but `texts`.
async fn keep(repository: &Repository, texts: &[&str]) {
    repository.index().begin_collection();
    let marks = Marks { chunks: texts.iter().map(|it| key(it)).collect(), ..Marks::default() };
    sweep(repository, &marks, GRACE).await;
}

fn pack_files(dir: &TempDir) -> Vec<std::path::PathBuf> {
    let packs = fs::read_dir(dir.path().join(format!("blobs/{}/packs", key("").0)));
    packs.into_iter().flatten().map(|it| it.unwrap().path()).collect()
}

async fn collect(repository: &Repository, after: Duration) {
    repository.index().begin_collection();
    sweep(repository, &Marks::default(), after).await;
}

#[tokio::test]
async fn chunks_that_are_used_during_a_collection_survive_any_clock_jump() {
    let dir = TempDir::new().unwrap();
    let repository = disk(&dir).await;
    for text in ["garbage", "referenced", "verified", "uploaded again"] {
        upload(&repository, text, None).await.unwrap();
    }
    repository.index().begin_collection();
    assert!(holds(&repository, "verified", ChunkHold::Commit).await);
    upload(&repository, "uploaded again", None).await.unwrap();
    upload(&repository, "new", None).await.unwrap();
    sweep(
        &repository,
        &Marks { chunks: [key("referenced")].into(), ..Marks::default() },
        1000 * GRACE,
    )
    .await;
    for text in ["referenced", "verified", "uploaded again", "new"] {
        assert!(has(&repository, text).await, "{text}");
    }
    assert!(!holds(&repository, "garbage", ChunkHold::Commit).await);
    assert_eq!(disk(&dir).await.index().used(), 4 * 4096);
}

#[tokio::test]
async fn an_unreadable_tree_protects_all_chunks_of_its_owner() {
    let repository = bucket(&Arc::default(), "one").await;
    upload(&repository, "a", None).await.unwrap();
    repository.index().begin_collection();
    sweep(&repository, &Marks { uncertain: [key("a").0].into(), ..Marks::default() }, GRACE).await;
    assert!(has(&repository, "a").await);
}

#[tokio::test]
async fn only_unfinished_uploads_get_the_grace_period_and_a_restart_renews_it() {
    let dir = TempDir::new().unwrap();
    let repository = disk(&dir).await;
    upload(&repository, "unfinished", None).await.unwrap();
    upload(&repository, "finished", None).await.unwrap();
    assert!(holds(&repository, "finished", ChunkHold::Release).await);
    collect(&repository, GRACE / 2).await;
    assert!(!has(&repository, "finished").await);

    let leftover = dir.path().join("blobs/interrupted#1");
    fs::write(&leftover, "half a chunk").unwrap();
    let repository = disk(&dir).await;
    assert!(!leftover.exists());
    collect(&repository, GRACE / 2).await;
    assert!(has(&repository, "unfinished").await);
    collect(&repository, GRACE).await;
    assert_eq!(repository.index().used(), 0);
}

#[tokio::test]
async fn concurrent_uploads_share_the_quota_and_a_refused_upload_expires_early() {
    let dir = TempDir::new().unwrap();
    let (repository, quota) = (disk(&dir).await, Some(Bytes(2 * 4096)));
    let results =
        join_all(["a", "b", "c", "d", "e"].map(|it| upload(&repository, it, quota))).await;
    assert_eq!(results.iter().filter(|it| it.as_ref().is_err_and(is_full)).count(), 3);
    repository
        .put(&"bob".into(), vec!["a".into()], Purpose::Upload { quota, leaves_room: false })
        .await
        .unwrap();

    repository.index().record_refusal(key("a").0, Instant::now());
    collect(&repository, REFUSED_GRACE).await;
    assert_eq!(repository.index().used_by(key("a").0), 0);
    assert_eq!(repository.index().count(), 1, "bob's upload is kept");
}

#[tokio::test]
async fn a_damaged_chunk_is_never_returned_and_can_be_rewritten_at_the_quota() {
    let dir = TempDir::new().unwrap();
    let repository = disk(&dir).await;
    let path = dir.path().join("blobs").join(key("a").0.path(key("a").1));
    upload(&repository, "a", None).await.unwrap();
    fs::write(&path, "b").unwrap();
    assert!(!has(&repository, "a").await);
    assert!(!holds(&repository, "a", ChunkHold::Upload).await);
    upload(&repository, "a", Some(Bytes(4096))).await.unwrap();
    assert!(has(&repository, "a").await);
    fs::remove_file(&path).unwrap();
    assert!(!holds(&repository, "a", ChunkHold::Commit).await);
}

#[tokio::test]
async fn a_deposed_leader_cannot_delete_what_its_successor_commits() {
    let store = Arc::default();
    let deposed = bucket(&store, "one").await;
    upload(&deposed, "a", None).await.unwrap();
    deposed.index().begin_collection();

    let leader = bucket(&store, "one").await;
    assert!(holds(&leader, "a", ChunkHold::Upload).await, "the client need not send it again");
    assert!(!holds(&leader, "a", ChunkHold::Commit).await, "the leader must copy it");
    leader.put(&"ann".into(), vec!["a".into()], Purpose::Repair).await.unwrap();

    sweep(&deposed, &Marks::default(), GRACE).await;
    assert_eq!(deposed.index().count(), 0);
    assert!(has(&leader, "a").await && has(&*bucket(&store, "one").await, "a").await);
}

#[tokio::test]
async fn clusters_in_one_bucket_have_separate_keys() {
    let store = Arc::default();
    let recovered = bucket(&store, "one-g2").await;
    upload(&recovered, "a", None).await.unwrap();
    collect(&*bucket(&store, "one").await, GRACE).await;

    let object = store.list(None).try_next().await.unwrap().unwrap();
    let ((namespace, hash), place) = (key("a"), recovered.index().objects(key("a"))[0].place);
    let Place::Alone { version } = place else { panic!("one chunk is not packed") };
    assert_eq!(
        object.location.to_string(),
        format!("prefix/one-g2/{namespace}/17/{hash}.{version:016x}")
    );
}

/// Stored packs must always open, so never change these bytes.
#[tokio::test]
async fn the_pack_format_is_stable() {
    let [a, b] = ["a", "bc"].map(|it| key(it).1.0);
    let golden = [b"DRIGSPACK\x01", &a[..], &[1, 0, 0, 0], &b[..], &[2, 0, 0, 0], b"abc"].concat();
    let dir = TempDir::new().unwrap();
    let path = dir.path().join(format!("blobs/{}/packs/{:032x}.2", key("").0, 7));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, golden).unwrap();
    let repository = disk(&dir).await;
    assert!(has(&repository, "a").await && has(&repository, "bc").await);
}

/// A needed chunk occurs twice: https://github.com/rustic-rs/rustic/issues/392
#[tokio::test]
async fn collection_removes_garbage_from_a_pack_and_keeps_the_rest() {
    let dir = TempDir::new().unwrap();
    let repository = disk(&dir).await;
    upload_all(&repository, &["first", "garbage", "second", "first"]).await;
    upload_all(&repository, &["all", "unused"]).await;
    keep(&repository, &["first", "second"]).await;
    let [pack] = &pack_files(&dir)[..] else { panic!("one pack remains") };
    assert!(!String::from_utf8_lossy(&fs::read(pack).unwrap()).contains("garbage"));
    for repository in [repository, disk(&dir).await] {
        assert!(has(&repository, "first").await && has(&repository, "second").await);
        assert_eq!(repository.index().used(), 2 * 4096);
    }
    let repository = disk(&dir).await;
    keep(&repository, &["second"]).await;
    assert!(pack_files(&dir).is_empty() && has(&repository, "second").await);
}

/// An interrupted rewrite leaves two packs with the same chunks: https://github.com/restic/restic/pull/2513
#[tokio::test]
async fn a_crash_during_a_rewrite_loses_nothing() {
    let dir = TempDir::new().unwrap();
    let repository = disk(&dir).await;
    upload_all(&repository, &["a", "b", "garbage"]).await;
    let old = pack_files(&dir).remove(0);
    let bytes = fs::read(&old).unwrap();
    keep(&repository, &["a", "b"]).await;
    fs::write(&old, bytes).unwrap();
    let repository = disk(&dir).await;
    keep(&repository, &["a", "b"]).await;
    assert!(!old.exists() && has(&repository, "a").await && has(&repository, "b").await);
    keep(&repository, &[]).await;
    assert!(pack_files(&dir).is_empty());
}

/// https://github.com/restic/restic/issues/3064 and https://github.com/restic/restic/issues/1999
#[tokio::test]
async fn damage_to_a_pack_costs_only_the_chunks_that_it_hits() {
    let texts = ["one", "two", "three"];
    let original = TempDir::new().unwrap();
    upload_all(&disk(&original).await, &texts).await;
    let path = pack_files(&original).remove(0);
    let bytes = fs::read(&path).unwrap();
    let header_len = bytes.len() - texts.concat().len();
    let mut flipped = bytes.clone();
    *flipped.last_mut().unwrap() ^= 1;
    let cut = |len: usize| bytes[..len].to_vec();
    for (damaged, intact) in
        [(flipped, 2), (cut(bytes.len() - 1), 2), (cut(header_len), 0), (cut(0), 0)]
    {
        for is_restarted in [false, true] {
            let dir = TempDir::new().unwrap();
            let mut repository = disk(&dir).await;
            upload_all(&repository, &texts).await;
            fs::write(&pack_files(&dir)[0], &damaged).unwrap();
            if is_restarted {
                repository = disk(&dir).await;
            }
            let reads = join_all(texts.map(|it| repository.get(key(it)))).await;
            assert_eq!(reads.iter().filter(|it| matches!(it, Ok(Some(_)))).count(), intact);
            upload_all(&repository, &texts).await;
            keep(&repository, &texts[..2]).await;
            let repository = disk(&dir).await;
            assert!(has(&repository, "one").await && has(&repository, "two").await);
        }
    }
}

#[tokio::test]
async fn a_commit_notices_a_deleted_pack() {
    let dir = TempDir::new().unwrap();
    let repository = disk(&dir).await;
    upload_all(&repository, &["a", "b"]).await;
    assert!(holds(&repository, "a", ChunkHold::Commit).await);
    fs::remove_file(&pack_files(&dir)[0]).unwrap();
    assert!(!holds(&repository, "a", ChunkHold::Commit).await);
}

#[tokio::test]
async fn chunks_that_a_deposed_leader_moves_are_found_by_a_search() {
    let store: Arc<InMemory> = Arc::default();
    let backend = Backend::bucket(store.clone(), &"prefix".into(), "one");
    let (deposed, search) = (bucket(&store, "one").await, PackSearch::default());
    upload_all(&deposed, &["a", "b", "garbage"]).await;
    assert!(search.search(&backend, key("a")).await.unwrap().is_some());
    let leader = bucket(&store, "one").await;
    keep(&deposed, &["a", "b"]).await;

    assert!(!has(&leader, "a").await);
    keep(&leader, &["a", "b"]).await;
    assert!(!holds(&leader, "b", ChunkHold::Commit).await, "the leader must copy it");
    assert_eq!(search.read(&backend, key("a")).await.unwrap(), None);
    assert_eq!(search.search(&backend, key("a")).await.unwrap().unwrap(), "a");
    assert!(has(&*bucket(&store, "one").await, "b").await);
}

#[tokio::test]
async fn users_who_upload_until_they_are_refused_leave_room_for_the_next() {
    let backend = Backend::bucket(Arc::new(InMemory::new()), &"prefix".into(), "cluster");
    let options = Options { max_size: Some(Bytes(126 << 16)), ..options() };
    let repository = Repository::open(backend, options).await.unwrap();
    let purpose = Purpose::Upload { quota: None, leaves_room: true };
    for (user, expected) in [("ann", 100), ("bob", 20), ("eve", 4)] {
        let mut stored = 0;
        while repository
            .put(&user.into(), vec![vec![stored; 1 << 16].into()], purpose)
            .await
            .is_ok()
        {
            stored += 1;
        }
        assert_eq!(stored, expected, "{user}");
    }
}
