//! The data of every release reaches the floor, with equal states on all replicas. `tests/releases` has the data.

use std::{
    fs,
    path::{Path, PathBuf},
    process,
    sync::Arc,
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::timeout;

use super::harness::{Cluster, wait_until};
use crate::raft::{Config, NodeId, Raft};
use drigs_core::level::{FEATURE_LEVEL, FLOOR};
use drigs_core::state::{Batch, State};

/// Returns the archive of each release's data directory.
fn releases() -> Vec<PathBuf> {
    let directories = fs::read_dir(test_support::root().join("tests/releases")).unwrap();
    let archives = directories.map(|it| it.unwrap().path().join("controller.tar.gz"));
    let mut archives = Vec::from_iter(archives.filter(|it| it.exists()));
    assert!(archives.len() >= 5, "{archives:?}");
    archives.sort();
    archives
}

/// Returns a release's stored state and its whole log.
async fn read(archive: &Path) -> (State, Vec<Batch>) {
    let mut cluster = Cluster::new(0);
    cluster.peers.insert(1, "127.0.0.1:7070".into());
    let mut tar = process::Command::new("tar");
    assert!(tar.arg("xzf").arg(archive).current_dir(&cluster.dir).status().unwrap().success());
    fs::rename(cluster.dir.path().join("controller"), cluster.path(1)).unwrap();
    let raft = Raft::open(cluster.config(1, &Arc::default())).await.unwrap();
    let recorded = (raft.read(Clone::clone), raft.batches_after(0).await.unwrap());
    raft.shutdown().await.unwrap();
    recorded
}

fn replay(log: Vec<Batch>) -> State {
    let mut state = State::default();
    for batch in log {
        state.apply_batch(batch);
        state.take_changes();
    }
    state
}

fn below_floor(config: &mut Config) {
    config.feature_level = FLOOR - 1;
}

fn level(raft: &Raft) -> u32 {
    raft.read(|state| state.counters.feature_level)
}

async fn reach_floor(raft: &Raft) -> bool {
    let now = raft.leadership().borrow().clone();
    raft.reach_floor(&now.fence.unwrap(), now.term).await
}

/// Replaces the state database in `to` with that in `from`.
fn copy_state(from: &Path, to: &Path) {
    let files = |dir: &Path| {
        let all = fs::read_dir(dir).unwrap().map(Result::unwrap);
        Vec::from_iter(all.filter(|it| it.file_name().to_string_lossy().starts_with("state-")))
    };
    fs::create_dir_all(to).unwrap();
    files(to).iter().for_each(|it| fs::remove_file(it.path()).unwrap());
    assert!(!files(from).is_empty());
    for file in files(from) {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Commits `log` on three old replicas and stops them. Each one's state ends at its own entry, as after `kill -9`, and the third
/// also lacks the rest of the log.
async fn stopped_at(log: &[Batch], ends: [usize; 3]) -> Cluster {
    let mut cluster = Cluster::tuned(3, below_floor).await;
    let saved = |cluster: &Cluster, id: NodeId| cluster.dir.path().join(format!("saved-{id}"));
    for (index, batch) in log.iter().enumerate() {
        let leader = cluster.raft(cluster.leader().await);
        leader.propose(batch.commands.clone()).await.unwrap();
        let Some((id, _)) = (1..).zip(ends).find(|(_, end)| *end == index) else { continue };
        cluster.converge().await;
        cluster.stop(id).await;
        copy_state(&cluster.path(id), &saved(&cluster, id));
        if id != 3 {
            cluster.start(id).await;
        }
    }
    cluster.stop_all().await;
    (1..=3).for_each(|id| copy_state(&saved(&cluster, id), &cluster.path(id)));
    cluster.tune = |_| ();
    cluster
}

#[tokio::test(start_paused = true)]
async fn each_releases_log_gives_its_stored_state() {
    for archive in releases() {
        let (stored, log) = read(&archive).await;
        assert!(stored.counters.jobs_submitted > 0, "{archive:?}");
        assert!(replay(log) == stored, "{archive:?}");
    }
}

/// Replicas that raised their own states when they open would diverge here.
#[tokio::test(start_paused = true)]
async fn replicas_that_stopped_at_different_entries_reach_the_floor_with_equal_states() {
    let mut rng = StdRng::seed_from_u64(1);
    for archive in releases() {
        let (stored, log) = read(&archive).await;
        if stored.counters.feature_level >= FLOOR {
            continue;
        }
        for dead in [None, Some(rng.random_range(1..=2)), Some(3)] {
            let third = log.len() / 3;
            let ends = [0, 1, 2].map(|part| part * third + rng.random_range(0..third));
            let case = format!("{archive:?}, ends {ends:?}, dead {dead:?}");
            let mut cluster = stopped_at(&log, ends).await;
            for id in (1..=3).filter(|id| Some(*id) != dead) {
                cluster.start(id).await;
                assert!(cluster.raft(id).is_below_floor(), "{case}");
            }
            let leader = cluster.raft(cluster.leader().await).clone();
            assert!(reach_floor(&leader).await, "{case}");
            assert_eq!(level(&leader), if dead.is_some() { FLOOR } else { FEATURE_LEVEL });
            if let Some(id) = dead {
                cluster.converge().await;
                cluster.start(id).await;
            }
            cluster.converge().await;
            let expected = replay(leader.batches_after(0).await.unwrap());
            assert_eq!(expected.counters.jobs_submitted, stored.counters.jobs_submitted, "{case}");
            assert!(leader.read(|state| *state == expected), "{case}");
            cluster.stop_all().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_controller_is_named_while_it_answers_and_exits_when_it_returns() {
    let mut cluster = Cluster::tuned(3, below_floor).await;
    cluster.submit(3).await;
    cluster.stop_all().await;
    cluster.tune = |config| {
        if config.node_id == 3 {
            below_floor(config);
        }
    };
    cluster.start(1).await;
    cluster.start(2).await;
    let leader = cluster.raft(cluster.leader().await).clone();
    cluster.start(3).await;
    cluster.converge().await;
    let mut raising = Box::pin(reach_floor(&leader));
    assert!(timeout(Duration::from_secs(30), &mut raising).await.is_err());
    let cause = leader.why_below_floor();
    assert!(cause.starts_with(&format!("controller 3 at {} runs", cluster.peers[&3])), "{cause}");

    cluster.stop(3).await;
    assert!(raising.await);
    wait_until("both have the floor", async || (1..=2).all(|id| level(cluster.raft(id)) == FLOOR))
        .await;
    cluster.start(3).await;
    cluster.await_eviction(3, "upgrade this controller").await;
}
