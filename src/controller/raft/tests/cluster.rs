//! Tests of replication, failover and leadership transfer.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use test_support::wait::TIMEOUT;

use crate::raft::{
    Clock, NodeId, ProposeError,
    failure_detector::FailureDetector,
    tests::harness::{Cluster, submission, submit, threads, uptime, wait_until},
};
use drigs_core::model::{Layout, Millis};
use drigs_core::state::Command;

#[tokio::test(start_paused = true)]
async fn one_controller_is_a_cluster() {
    let mut cluster = Cluster::started(1).await;
    cluster.submit(3).await;
    cluster.stop(1).await;
    cluster.start(1).await;
    let leader = cluster.leader().await;
    cluster.raft(leader).read(|state| assert_eq!(state.jobs.len(), 3));
    assert_eq!(cluster.raft(1).quorum_age(), Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_command_that_cannot_be_decoded_never_enters_the_log() {
    let cluster = Cluster::started(1).await;
    let Command::SubmitJob(mut job) = submission() else { panic!("not a submission") };
    job.spec.layout = Layout::Nodes(0);
    let result = cluster.raft(cluster.leader().await).propose(vec![Command::SubmitJob(job)]).await;
    assert_eq!(result, Err(ProposeError::Invalid(String::from("field `nodes` is zero"))));
    cluster.submit(1).await;
    cluster.raft(1).read(|state| assert_eq!(state.jobs.len(), 1));
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_reach_all_replicas() {
    let cluster = Cluster::started(3).await;
    let ids = cluster.submit(20).await;
    assert_eq!(ids.len(), 20);
    cluster.converge().await;
    let leader = cluster.leader().await;
    let status = cluster.raft(leader).status();
    assert_eq!(status.members.len(), 3);
    assert!(status.members.iter().all(|member| member.voter && member.reachable == Some(true)));
    wait_until("a quorum has recently confirmed the leader", async || {
        let raft = cluster.raft(cluster.leader().await);
        raft.quorum_age().is_some_and(|age| age < Duration::from_secs(1))
    })
    .await;
    let follower = cluster.follower().await;
    assert_eq!(cluster.raft(follower).cluster_id(), status.cluster_id);
    assert_eq!(
        cluster.raft(follower).propose(vec![submission()]).await,
        Err(ProposeError::NotLeader { leader: Some(leader) })
    );
    assert!(cluster.raft(follower).linearize().await.is_err());
}

/// A leader with a wrong clock must neither expire idempotency keys, which last a day, nor shift cluster time.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_clock_is_a_day_ahead_expires_no_key() {
    const AHEAD: NodeId = 2;
    let cluster = Cluster::tuned(3, |config| {
        if config.node_id == AHEAD {
            let right = config.clock.clone();
            let wall = move || right.wall() + Millis::from_hours(25);
            config.clock = Clock::of(Arc::new(wall), Arc::new(uptime()));
        }
    })
    .await;
    let job = submission();
    let first = cluster.propose(job.clone()).await;
    wait_until("the skewed controller is the leader", async || {
        let leader = cluster.leader().await;
        if leader != AHEAD {
            let _ = cluster.raft(leader).transfer_leadership(Some(AHEAD)).await;
        }
        leader == AHEAD
    })
    .await;
    cluster.submit(3).await;
    assert_eq!(cluster.propose(job).await, first, "the job was submitted twice");
    let (now, real) = (cluster.raft(AHEAD).read(|state| state.counters.now), Clock::start().wall());
    let (late, early) = (real.since(now), now.since(real));
    assert!(late.max(early) < Millis::from_secs(600), "{late} behind, {early} ahead");
}

#[tokio::test(start_paused = true)]
async fn many_proposers_share_entries_and_get_their_own_outcomes() {
    let cluster = Cluster::started(3).await;
    let raft = cluster.raft(cluster.leader().await);
    let before = raft.status().last_log.unwrap();
    let proposers = (0..500).map(|_| {
        let raft = raft.clone();
        tokio::spawn(async move { submit(&raft).await })
    });
    let mut ids = Vec::new();
    for proposer in proposers.collect::<Vec<_>>() {
        ids.push(proposer.await.unwrap());
    }
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 500, "two proposers were given the same job");
    let entries = raft.status().last_log.unwrap() - before;
    assert!(entries < 250, "{entries} entries for 500 proposals");
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(10).await;
    let old = cluster.leader().await;
    cluster.stop(old).await;
    let new = cluster.leader().await;
    assert_ne!(old, new);
    cluster.submit(10).await;
    cluster.raft(new).read(|state| assert_eq!(state.jobs.len(), 20));
    cluster.start(old).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn state_survives_a_full_restart() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(30).await;
    cluster.converge().await;
    let before = cluster.raft(1).read(Clone::clone);
    let term = (1..=3).map(|id| cluster.raft(id).status().term).min().unwrap();
    cluster.stop_all().await;
    for id in 1..=3 {
        cluster.start(id).await;
        let status = cluster.raft(id).status();
        assert!(status.term >= term && status.members.len() == 3, "{status:?}");
        cluster.raft(id).read(|state| assert!(*state == before, "the state of {id} changed"));
    }
    cluster.submit(1).await;
    cluster.converge().await;
}

#[tokio::test]
async fn a_follower_with_a_blocked_core_reports_its_status_and_that_it_is_behind() {
    let cluster = Cluster::tuned(3, threads).await;
    let follower = cluster.raft(cluster.follower().await);
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    follower.inner.core.external_request(move |_| assert!(blocked.recv().is_err())).await.unwrap();
    cluster.submit(3).await;
    let leader = cluster.raft(cluster.leader().await);
    let last = leader.status().last_log;
    wait_until("the leader has stored the jobs", async || leader.status().applied >= last).await;

    let view = tokio::time::timeout(TIMEOUT, follower.cluster_view()).await.unwrap();
    assert_eq!(view.leader, None);
    assert!(!follower.catch_up(Duration::from_millis(200)).await);

    drop(unblock);
    wait_until("it has caught up", async || follower.catch_up(TIMEOUT).await).await;
    follower.read(|state| assert_eq!(state.jobs.len(), 3));
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred() {
    let cluster = Cluster::started(3).await;
    cluster.submit(5).await;
    for _ in 0..3 {
        let old = cluster.leader().await;
        cluster.raft(old).transfer_leadership(None).await.unwrap();
        let new = cluster.leader().await;
        assert_ne!(old, new);
        cluster.submit(5).await;
    }
    let leader = cluster.leader().await;
    let other = cluster.follower().await;
    cluster.raft(leader).transfer_leadership(Some(other)).await.unwrap();
    assert_eq!(cluster.leader().await, other);
    assert!(cluster.raft(other).transfer_leadership(Some(9)).await.is_err());
    assert!(cluster.raft(leader).transfer_leadership(None).await.is_err(), "no longer the leader");
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn stale_fence_is_rejected() {
    let cluster = Cluster::started(3).await;
    let old = cluster.leader().await;
    let fence = cluster.raft(old).leadership().borrow().fence.clone().unwrap();
    cluster.raft(old).propose_fenced(fence.clone(), vec![submission()]).await.unwrap();
    cluster.raft(old).transfer_leadership(None).await.unwrap();
    let new = cluster.leader().await;
    let refused = |answer| matches!(answer, Err(ProposeError::NotLeader { .. }));
    for id in [old, new] {
        let answer = cluster.raft(id).propose_fenced(fence.clone(), vec![submission()]).await;
        assert!(refused(answer), "controller {id} accepted a stale fence");
    }
    // The fence stays invalid when the same controller leads again in a later term.
    cluster.raft(new).transfer_leadership(Some(old)).await.unwrap();
    assert_eq!(cluster.leader().await, old);
    let answer = cluster.raft(old).propose_fenced(fence, vec![submission()]).await;
    assert!(refused(answer), "a later term accepted a stale fence");
    cluster.raft(old).read(|state| assert_eq!(state.jobs.len(), 1));
}

#[tokio::test(start_paused = true)]
async fn settle_waits_for_in_flight_proposals() {
    let mut cluster = Cluster::tuned(3, |config| config.patience = TIMEOUT).await;
    let leader = cluster.leader().await;
    let raft = cluster.raft(leader).clone();
    raft.settle().await;
    let others: Vec<NodeId> = (1..=3).filter(|id| *id != leader).collect();
    for id in &others {
        cluster.stop(*id).await;
    }
    let before = raft.status().last_log;
    let proposing = raft.clone();
    let proposed = tokio::spawn(async move { proposing.propose(vec![submission()]).await });
    wait_until("the proposal is in the log", async || raft.status().last_log > before).await;
    let settling = tokio::time::timeout(Duration::from_millis(300), raft.settle()).await;
    assert!(settling.is_err(), "the proposal cannot commit without a quorum");
    assert!(!proposed.is_finished());
    for id in others {
        cluster.start(id).await;
    }
    tokio::time::timeout(TIMEOUT, raft.settle()).await.unwrap();
    // The proposal either commits or is discarded by a new leader that never received it.
    let _ = tokio::time::timeout(TIMEOUT, proposed).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn reads_and_writes_fail_without_a_quorum() {
    let mut cluster = Cluster::new(3);
    cluster.tune = |config| config.patience = Duration::from_millis(500);
    for id in 1..=3 {
        cluster.start(id).await;
    }
    let leader = cluster.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.stop(id).await;
    }
    let raft = cluster.raft(leader);
    assert!(raft.propose(vec![submission()]).await.is_err());
    assert!(raft.linearize().await.is_err());
    wait_until("the leader notices the loss of its quorum", async || {
        raft.quorum_age().is_none_or(|age| age > Duration::from_millis(400))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_loses_its_voters_right_after_the_election_is_not_reported() {
    let mut cluster = Cluster::started(3).await;
    let old = cluster.leader().await;
    cluster.refuses_entries.store(true, Ordering::Relaxed);
    cluster.stop(old).await;
    let mut elected = None;
    wait_until("another leader is elected", async || {
        elected =
            cluster.nodes.keys().copied().find(|id| cluster.raft(*id).leadership().borrow().is_me);
        elected.is_some()
    })
    .await;
    let new = elected.unwrap();
    cluster.stop((1..=3).find(|id| ![old, new].contains(id)).unwrap()).await;
    wait_until("no leader is reported", async || cluster.raft(new).living_leader().await.is_none())
        .await;
}

/// A leader lease on a clock that stands still outlives the next election (tikv/tikv#964, etcd-io/etcd#6005).
#[tokio::test(start_paused = true)]
async fn a_suspend_counts_towards_the_age_of_the_quorum() {
    use std::sync::atomic::{AtomicU64, Ordering};
    static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);
    let mut cluster = Cluster::new(3);
    cluster.tune = |config| {
        let (right, uptime) = (config.clock.clone(), uptime());
        let boot = move || Millis(uptime().0 + SUSPENDED_MS.load(Ordering::Relaxed));
        config.clock = Clock::of(Arc::new(move || right.wall()), Arc::new(boot));
    };
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster.submit(1).await;
    let leader = cluster.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.stop(id).await;
    }
    SUSPENDED_MS.store(3_600_000, Ordering::Relaxed);
    let age = cluster.raft(leader).quorum_age();
    assert!(age.is_none_or(|age| age > Duration::from_secs(3599)), "{age:?}");
}

#[tokio::test(start_paused = true)]
async fn full_restart_skips_the_election_timeout() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    cluster.converge().await;
    // A split vote does wait for the timeout. So only one controller of the first majority can win: the other lacks entries.
    cluster.stop(3).await;
    cluster.submit(1).await;
    cluster.converge().await;
    cluster.stop_all().await;
    cluster.tune = |config| {
        config.election_min = 2 * TIMEOUT;
        config.election_max = 3 * TIMEOUT;
    };
    cluster.start(3).await;
    cluster.start(1).await;
    assert_eq!(cluster.leader().await, 1);
    cluster.start(2).await;
    cluster.submit(3).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn false_suspicion_does_not_depose_the_leader() {
    let cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    cluster.converge().await;
    let before = cluster.raft(cluster.leader().await).status();
    let mistaken = cluster.follower().await;
    let core = cluster.raft(mistaken).inner.core.clone();
    let leader = before.leader.unwrap();
    FailureDetector::new(mistaken, core, cluster.network.connector())
        .campaign_after(leader)
        .await
        .unwrap();
    cluster.submit(3).await;
    let after = cluster.raft(leader).status();
    assert_eq!((after.leader, after.term), (before.leader, before.term));
    cluster.converge().await;
}
