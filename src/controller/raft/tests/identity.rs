//! Tests of controllers whose data directory was copied, rolled back or lost.

use std::{fs, path::Path, process::Command};

use crate::blocking::BlockingExecutor;
use crate::raft::{
    Fatal, NodeId, OpenError, Raft, offline,
    tests::harness::{Cluster, wipe},
};
use crate::store::{self, Applied, DataDir, Rows, StateDb};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::state;

/// Copies a directory with `cp -a`.
fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success());
}

/// Clears `home` in `node.json`, as an operator does after moving a data directory.
fn clear_home(dir: &Path) {
    let file = dir.join("node.json");
    let mut identity: serde_json::Value =
        serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    identity["home"] = serde_json::Value::Null;
    fs::write(&file, identity.to_string()).unwrap();
}

/// Starts controller `id` and asserts that it is evicted, at startup or soon after.
async fn assert_evicted(cluster: &mut Cluster, id: NodeId, reason: &str) {
    match cluster.try_start(id).await {
        Ok(()) => cluster.await_eviction(id, reason).await,
        Err(refused) => assert!(refused.to_string().contains(reason), "{refused}"),
    }
}

#[tokio::test(start_paused = true)]
async fn copied_controller_is_rejected() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    let original = cluster.follower().await;
    cluster.stop(original).await;
    let path = cluster.dir.path().join("copy");
    copy(&cluster.path(original), &path);
    cluster.start(original).await;

    let fatals = std::sync::Arc::default();
    let mut config = cluster.config(original, &fatals);
    config.data_dir = path.clone();
    config.peers.insert(original, String::from("127.0.0.1:1"));
    let refused = Raft::open(config.clone()).await.unwrap_err();
    assert!(matches!(refused, OpenError::Store(store::Error::Copied { .. })), "{refused}");
    assert_eq!(fatals.lock().unwrap().remove(0).exit_code, Fatal::IDENTITY);

    // The copy is also rejected when its inode does not reveal it, as with a disk image.
    clear_home(&path);
    let refused = Raft::open(config).await.unwrap_err().to_string();
    let reason = format!("another process is running as controller {original}");
    assert!(refused.contains(&reason), "{refused}");
    cluster.submit(3).await;
    cluster.converge().await;
    assert!(cluster.nodes[&original].fatals.lock().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn controller_that_lost_entries_is_evicted() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    let rolled_back = cluster.follower().await;
    cluster.stop(rolled_back).await;
    let (path, older) = (cluster.path(rolled_back), cluster.dir.path().join("older"));
    copy(&path, &older);
    cluster.start(rolled_back).await;
    cluster.submit(5).await;
    cluster.converge().await;
    cluster.stop(rolled_back).await;
    wipe(&path);
    copy(&older, &path);
    clear_home(&path);
    assert_evicted(&mut cluster, rolled_back, "had acknowledged entry").await;
    cluster.submit(3).await;
}

#[tokio::test(start_paused = true)]
async fn wiped_learner_cannot_rejoin() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(5).await;
    let address = cluster.start_new(4).await;
    let leader = cluster.leader().await;
    cluster.raft(leader).add_learner(4, address.clone()).await.unwrap();
    cluster.converge().await;
    cluster.stop(4).await;
    wipe(&cluster.path(4));
    cluster.start(4).await;
    cluster.await_eviction(4, "drigs cluster remove 4").await;
    let leader = cluster.leader().await;
    let again = cluster.raft(leader).add_learner(4, address).await.unwrap_err().to_string();
    assert!(again.contains("has lost its data since"), "{again}");
    cluster.raft(leader).remove_member(4).await.unwrap();
    cluster.submit(3).await;
}

#[tokio::test(start_paused = true)]
async fn diverged_controller_is_evicted() {
    let mut cluster = Cluster::started(3).await;
    let raised = state::Command::RaiseFeatureLevel { level: FEATURE_LEVEL };
    let leader = cluster.leader().await;
    cluster.raft(leader).propose(vec![raised]).await.unwrap();
    cluster.submit(3).await;
    cluster.converge().await;
    let diverged = cluster.follower().await;
    cluster.stop(diverged).await;
    let dir = DataDir::open(&cluster.path(diverged), diverged).unwrap();
    let (mut db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads).unwrap();
    let applied = Applied { hash: [7; 32], ..loaded.applied };
    db.write(&Rows::default(), &loaded.state.counters, &applied).unwrap();
    db.close().unwrap();
    dir.close(true).unwrap();
    assert_evicted(&mut cluster, diverged, "differs from the majority").await;
    cluster.submit(3).await;
}

#[tokio::test(start_paused = true)]
async fn deleted_data_directory_is_fatal() {
    let cluster = Cluster::started(1).await;
    cluster.submit(1).await;
    wipe(&cluster.path(1));
    let fatal = cluster.await_fatal(1).await;
    assert_eq!(fatal.exit_code, Fatal::STORAGE, "{}", fatal.message);
}

#[tokio::test(start_paused = true)]
async fn old_members_learn_of_a_recovery_without_its_survivor() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    cluster.converge().await;
    let old = cluster.raft(1).cluster_id();
    cluster.stop_all().await;
    offline::recover(&cluster.path(1), &old).unwrap();
    cluster.start(1).await;
    for id in [4, 5] {
        let address = cluster.start_new(id).await;
        cluster.add(id, &address).await;
    }
    let leader = cluster.leader().await;
    if leader == 1 {
        cluster.raft(1).transfer_leadership(None).await.unwrap();
    }
    let leader = cluster.leader().await;
    cluster.raft(leader).remove_member(1).await.unwrap();
    cluster.stop(1).await;

    // Controllers 2 and 3 know only each other and the stopped survivor.
    cluster.peers.retain(|id, _| *id <= 3);
    for lost in [2, 3] {
        assert_evicted(&mut cluster, lost, "was recovered without controller").await;
    }
}
