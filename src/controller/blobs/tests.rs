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
    backend::{Backend, Key},
    index::{Expiry, Marks, REFUSED_GRACE},
    repository::{Options, Purpose, Repository},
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

async fn disk(dir: &TempDir) -> Arc<Repository> {
    let options = Options { reserve: Some(Bytes(0)), ..Options::default() };
    Repository::open(Backend::disk(dir.path().join("blobs")).await.unwrap(), options).await.unwrap()
}

async fn bucket(store: &Arc<InMemory>, cluster_id: &str) -> Arc<Repository> {
    let backend = Backend::bucket(store.clone(), &"prefix".into(), cluster_id);
    Repository::open(backend, Options::default()).await.unwrap()
}

async fn upload(
    to: &Arc<Repository>,
    text: &'static str,
    quota: Option<Bytes>,
) -> Result<(), ApiError> {
    to.put(&"ann".into(), vec![text.into()], Purpose::Upload { quota }).await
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
    repository.put(&"bob".into(), vec!["a".into()], Purpose::Upload { quota }).await.unwrap();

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
    let ((namespace, hash), version) = (key("a"), recovered.index().objects(key("a"))[0].version);
    assert_eq!(
        object.location.to_string(),
        format!("prefix/one-g2/{namespace}/17/{hash}.{version:016x}")
    );
}
