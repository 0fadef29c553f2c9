//! Tests of mixed-version clusters, in which the third replica supports only the floor.

use std::sync::Arc;

use super::harness::{Cluster, short_log, wait_until};
use crate::raft::{Config, Fatal, OpenError, ProposeError, Raft};
use drigs_core::level::{FEATURE_LEVEL, FLOOR};
use drigs_core::state::Command;

const OLDEST: u64 = 3;

async fn mixed() -> Cluster {
    let tune = |config: &mut Config| {
        short_log(config);
        if config.node_id == OLDEST {
            config.feature_level = FLOOR;
        }
    };
    let cluster = Cluster::tuned(3, tune).await;
    raise_to(&cluster, FLOOR).await;
    cluster
}

/// Makes the old replica support the current feature level from its next start.
fn upgrade(cluster: &mut Cluster) {
    cluster.tune = short_log;
}

/// Returns the feature level that the leader would raise the cluster to.
async fn next_level(cluster: &Cluster) -> Option<u32> {
    let leader = cluster.leader().await;
    cluster.raft(leader).next_feature_level().await
}

/// Raises the feature level without checking that all members support it.
async fn raise(cluster: &Cluster) {
    raise_to(cluster, FEATURE_LEVEL).await;
}

async fn raise_to(cluster: &Cluster, level: u32) {
    wait_until("a leader raises the feature level", async || {
        let leader = cluster.leader().await;
        let raised = Command::RaiseFeatureLevel { level };
        match cluster.raft(leader).propose(vec![raised]).await {
            Ok(_) => true,
            Err(ProposeError::NotLeader { .. } | ProposeError::Unknown) => false,
            Err(error) => panic!("{error}"),
        }
    })
    .await;
}

fn level(cluster: &Cluster, id: u64) -> u32 {
    cluster.raft(id).read(|state| state.counters.feature_level)
}

#[tokio::test(start_paused = true)]
async fn level_rises_after_the_last_upgrade() {
    let mut cluster = mixed().await;
    cluster.submit(30).await;
    cluster.converge().await;
    assert_eq!(next_level(&cluster).await, None, "one member supports only the floor");
    upgrade(&mut cluster);
    cluster.stop(OLDEST).await;
    assert_eq!(next_level(&cluster).await, None, "an unreachable member may run any version");
    cluster.start(OLDEST).await;
    cluster.converge().await;
    assert_eq!(next_level(&cluster).await, Some(FEATURE_LEVEL));
    raise(&cluster).await;
    cluster.submit(30).await;
    cluster.converge().await;
    assert!((1..=3).all(|id| level(&cluster, id) == FEATURE_LEVEL));
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.start(id).await;
        cluster.submit(5).await;
        cluster.converge().await;
    }
}

#[tokio::test(start_paused = true)]
async fn unsupported_level_stops_the_replica() {
    let mut cluster = mixed().await;
    cluster.submit(5).await;
    cluster.converge().await;
    raise(&cluster).await;
    cluster.await_eviction(OLDEST, "upgrade this controller").await;
    cluster.stop(OLDEST).await;
    cluster.submit(5).await;

    // After its upgrade, the replica applies the entry at which it stopped.
    upgrade(&mut cluster);
    cluster.start(OLDEST).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn newer_snapshot_or_state_stops_an_old_replica() {
    let mut cluster = mixed().await;
    cluster.submit(5).await;
    cluster.converge().await;
    let last_index = cluster.raft(OLDEST).status().last_log.unwrap();
    cluster.stop(OLDEST).await;
    raise(&cluster).await;
    while cluster
        .nodes
        .values()
        .any(|it| it.raft.status().purged.is_none_or(|at| at <= last_index + 5))
    {
        cluster.submit(50).await;
    }
    cluster.start(OLDEST).await;
    cluster.await_eviction(OLDEST, &format!("feature level {FEATURE_LEVEL}")).await;
    cluster.stop(OLDEST).await;
    upgrade(&mut cluster);
    cluster.start(OLDEST).await;
    cluster.submit(5).await;
    cluster.converge().await;
    cluster.stop(OLDEST).await;

    // The replica's stored state is now at the newer level.
    cluster.tune = |config| config.feature_level = FLOOR;
    let fatals = Arc::default();
    let Err(OpenError::Store(error)) = Raft::open(cluster.config(OLDEST, &fatals)).await else {
        panic!("the replica opened a state with an unsupported feature level")
    };
    assert!(error.to_string().contains("--max-feature-level"), "{error}");
    // A restart cannot fix this, so the exit code must tell the service manager not to retry.
    let reported = fatals.lock().unwrap().clone();
    assert_eq!(reported, [Fatal { exit_code: Fatal::IDENTITY, message: error.to_string() }]);
}

#[tokio::test(start_paused = true)]
async fn old_controller_cannot_join_an_upgraded_cluster() {
    let mut cluster = Cluster::started(1).await;
    raise(&cluster).await;
    cluster.tune = |config| config.feature_level = FLOOR;
    let address = cluster.start_new(2).await;
    wait_until("controller 1 is the leader", async || cluster.raft(1).leadership().borrow().is_me)
        .await;
    let refused = cluster.raft(1).add_learner(2, address).await.unwrap_err();
    assert!(refused.to_string().contains("upgrade it first"), "{refused}");
}
