//! Tests of bootstrap and membership changes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use openraft::{BasicNode, EntryPayload};
use test_support::wait::TIMEOUT;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    MemberError, OpenError,
    address_check::AddressCheck,
    tests::harness::{Cluster, wait_until, wipe},
    types::{Entry, Membership},
    wire,
};
use crate::store::{self, LogDb};
use drigs_core::model::ClusterEvent;

#[tokio::test(start_paused = true)]
async fn a_controller_is_added_and_another_removed() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(10).await;
    let address = cluster.start_new(4).await;
    let leader = cluster.leader().await;
    let before = cluster.raft(leader).inner.network.clock.now();
    cluster.add(4, &address).await;
    let is_change = |it: &ClusterEvent| it.what.event() == "MEMBERS" && it.at >= before;
    let events = cluster.raft(leader).events().read(None, 9, is_change).happenings;
    let events: Vec<String> = events.iter().map(|(_, it)| it.what.to_string()).collect();
    assert!(events[0].contains("controller 4 at") && events.len() == 2, "{events:?}");
    cluster.converge().await;
    assert_eq!(cluster.raft(4).cluster_id(), cluster.raft(leader).cluster_id());
    let leader = cluster.leader().await;
    cluster.raft(leader).add_learner(4, address).await.expect("the change is idempotent");

    let removed = cluster.follower().await;
    cluster.raft(leader).remove_member(removed).await.unwrap();
    cluster.raft(leader).remove_member(removed).await.expect("the change is idempotent");
    cluster.await_eviction(removed, "was removed").await;
    cluster.stop(removed).await;
    cluster.submit(10).await;
    let leader = cluster.leader().await;
    let members = cluster.raft(leader).status().members;
    assert!(members.iter().all(|member| member.id != removed && member.voter));
    assert_eq!(members.len(), 3);
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn removed_controller_and_its_id_cannot_return() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(5).await;
    let removed = cluster.follower().await;
    // Stop the controller first, so that it misses its removal.
    cluster.stop(removed).await;
    let leader = cluster.leader().await;
    wait_until("the stopped controller is unreachable", async || {
        let members = cluster.raft(leader).status().members;
        members.iter().any(|member| member.id == removed && member.reachable == Some(false))
    })
    .await;
    cluster.raft(leader).remove_member(removed).await.unwrap();
    let term = cluster.raft(leader).status().term;
    for _ in 0..2 {
        let refused = cluster.try_start(removed).await.unwrap_err().to_string();
        assert!(refused.contains(&format!("controller {removed} was removed")), "{refused}");
    }
    let now = cluster.raft(leader).status();
    assert_eq!((now.leader, now.term), (Some(leader), term), "the leader or term changed");

    wipe(&cluster.path(removed));
    cluster.start(removed).await;
    cluster.await_eviction(removed, "IDs cannot be reused").await;
    let address = cluster.peers[&removed].clone();
    let refused = cluster.raft(leader).add_learner(removed, address).await.unwrap_err().to_string();
    assert!(refused.contains("IDs cannot be reused"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_additions_and_removing_the_last_voter_are_rejected() {
    let mut cluster = Cluster::started(1).await;
    let refused = cluster.raft(1).remove_member(1).await.unwrap_err().to_string();
    assert!(refused.contains("the only voter"), "{refused}");
    let (second, third) = (cluster.network.reserve(), cluster.network.reserve());
    cluster.peers.extend([(2, second.clone()), (3, third.clone())]);
    cluster.start(2).await;
    cluster.start(3).await;
    cluster.raft(1).add_learner(2, second.clone()).await.unwrap();
    let refused = cluster.raft(1).add_learner(3, third.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("one at a time"), "{refused}");
    let refused = cluster.raft(1).add_learner(2, third.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("cluster move"), "{refused}");
    cluster.add(2, &second).await;
    cluster.add(3, &third).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_moves_to_another_address() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(5).await;
    let moves = cluster.follower().await;
    cluster.stop(moves).await;
    let new = cluster.network.reserve();
    cluster.peers.insert(moves, new.clone());
    let leader = cluster.leader().await;
    let refused = cluster.raft(leader).move_member(moves, new.clone()).await.unwrap_err();
    assert!(refused.to_string().contains("is not at"), "{refused}");
    cluster.start(moves).await;
    let other = cluster.peers[&leader].clone();
    let refused = cluster.raft(leader).move_member(moves, other).await.unwrap_err();
    assert!(refused.to_string().contains("expects controller"), "{refused}");
    let result = cluster.raft(leader).move_member(leader, String::from("127.0.0.1:1")).await;
    assert!(result.unwrap_err().to_string().contains("is not at"), "the leader is checked too");
    cluster.raft(leader).move_member(moves, new.clone()).await.unwrap();
    cluster.submit(5).await;
    cluster.converge().await;
    let mut members = cluster.raft(moves).members();
    let updated = members.wait_for(|members| members[&moves] == new);
    tokio::time::timeout(TIMEOUT, updated).await.expect("the new address replicates").unwrap();
}

/// A controller restarted at a new address can win an election, but calls forwarded to it go to its old address.
#[tokio::test(start_paused = true)]
async fn unreachable_leader_steps_down() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    cluster.converge().await;
    cluster.stop(2).await;
    cluster.stop(3).await;
    let new = cluster.start_new(2).await;
    assert_eq!(cluster.leader().await, 2, "only controller 2 can get two votes");
    cluster.start(3).await;
    // If the others hold an election first, controller 2 learns only its term, not the winner.
    let mut leader = 2;
    wait_until("only another controller leads", async || {
        leader = cluster.leader().await;
        leader != 2 && !cluster.raft(2).leadership().borrow().is_me
    })
    .await;

    cluster.raft(leader).move_member(2, new).await.unwrap();
    cluster.submit(3).await;
    cluster.converge().await;
}

/// Simulates NAT without hairpinning, where only the leader cannot reach its own address.
#[tokio::test(start_paused = true)]
async fn leader_behind_nat_keeps_leading() {
    let cluster = Cluster::started(3).await;
    let leader = cluster.leader().await;
    let term = cluster.raft(leader).status().term;
    let mut check = AddressCheck::default();
    for _ in 0..5 {
        check.run(&cluster.raft(leader).inner.peers, &cluster.peers[&leader]).await;
    }
    let now = cluster.raft(leader).status();
    assert_eq!((now.leader, now.term), (Some(leader), term), "the leader stepped down");
}

/// The leader keeps a member's last replication error for its log.
#[tokio::test(start_paused = true)]
async fn replication_errors_are_recorded() {
    let mut cluster = Cluster::started(3).await;
    let stopped = cluster.follower().await;
    cluster.stop(stopped).await;
    let leader = cluster.leader().await;
    let failures = cluster.raft(leader).inner.network.failures.clone();
    cluster.tune = |config| config.token = Some(String::from("another"));
    cluster.start(stopped).await;
    let error_contains =
        |what: &str| failures.get(stopped).is_some_and(|reason| reason.contains(what));
    wait_until("the token is rejected", async || {
        error_contains("does not present this cluster's token")
    })
    .await;
}

/// Simulates a leader that failed after the first of the two entries of a membership change.
#[tokio::test(start_paused = true)]
async fn a_change_that_a_leader_left_unfinished_is_finished_by_the_next() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    cluster.converge().await;
    let before = cluster.raft(1).status();
    let members = cluster.peers.iter().map(|(id, at)| (*id, BasicNode { addr: at.clone() }));
    let joint = vec![[1, 2, 3].into(), [1, 2].into()];
    let joint = Membership::new(joint, members.collect::<BTreeMap<_, _>>()).unwrap();
    cluster.stop_all().await;
    for id in 1..=3 {
        let path = cluster.path(id).join("log.db");
        let (log, contents) =
            LogDb::open(&path, 1 << 20, &BlockingExecutor::Threads, Arc::new(|_: &_| ())).unwrap();
        let last = contents.last.unwrap();
        assert_eq!(Some(last.index), before.last_log, "an unexpected entry was appended");
        let payload = EntryPayload::Membership(joint.clone());
        let entry = Entry { log_id: wire::log_id(last.term, last.index + 1), payload };
        log.append(vec![wire::record(&entry)], Box::new(|written| written.unwrap()));
        log.close();
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster.await_eviction(3, "was removed").await;
    cluster.stop(3).await;
    cluster.submit(3).await;
    cluster.converge().await;
    let members = cluster.raft(1).status().members;
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn probe_waits_for_a_starting_controller() {
    let mut cluster = Cluster::started(1).await;
    let address = cluster.network.next_address();
    cluster.peers.insert(2, address.clone());
    let mut peer = cluster.raft(1).inner.network.peer(2, &address).unwrap();
    assert!(peer.probe(TIMEOUT).await.is_err(), "the connection should be refused");
    let mut probes = tokio::spawn(async move { peer.probe_with_retry(TIMEOUT).await });
    let answer = tokio::time::timeout(Duration::from_millis(200), &mut probes).await;
    assert!(answer.is_err(), "{answer:?}");
    cluster.network.reserve();
    cluster.start(2).await;
    probes.await.unwrap().unwrap();
    cluster.add(2, &address).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_identical_changes_succeed() {
    let mut cluster = Cluster::started(1).await;
    let address = cluster.start_new(2).await;
    let raft = cluster.raft(1);
    let add = || raft.add_learner(2, address.clone());
    let (one, other) = tokio::join!(add(), add());
    assert!(one.is_ok() && other.is_ok(), "{one:?} {other:?}");
    assert_eq!(raft.status().members.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn leader_steps_down_before_its_removal() {
    let cluster = Cluster::started(3).await;
    let old = cluster.leader().await;
    let answer = cluster.raft(old).remove_member(old).await;
    assert!(matches!(answer, Err(MemberError::NotLeader(_))), "{answer:?}");
    let new = cluster.leader().await;
    assert_ne!(old, new);
    cluster.raft(new).remove_member(old).await.unwrap();
    assert_eq!(cluster.raft(new).status().members.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn removal_that_loses_the_quorum_is_rejected() {
    let mut cluster = Cluster::started(3).await;
    let down = cluster.follower().await;
    cluster.stop(down).await;
    let leader = cluster.leader().await;
    let other = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    wait_until("the stopped controller is unreachable", async || {
        let members = cluster.raft(leader).status().members;
        members.iter().any(|member| member.id == down && member.reachable == Some(false))
    })
    .await;
    let answer = cluster.raft(leader).remove_member(other).await.unwrap_err().to_string();
    assert!(answer.contains("no majority"), "{answer}");
    cluster.raft(leader).remove_member(down).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn quorum_survives_a_failed_replacement() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    let dead = cluster.follower().await;
    cluster.stop(dead).await;
    let address = cluster.start_new(4).await;
    let leader = cluster.leader().await;
    let early = cluster.raft(leader).replace_member(dead, 4).await.unwrap_err().to_string();
    assert!(early.contains("there is no controller 4"), "{early}");
    cluster.raft(leader).add_learner(4, address).await.unwrap();
    cluster.converge().await;
    let leader = cluster.leader().await;
    cluster.raft(leader).replace_member(dead, 4).await.unwrap();
    cluster.raft(leader).replace_member(dead, 4).await.expect("the change is idempotent");
    let voters: Vec<_> = cluster.raft(leader).status().members.iter().map(|it| it.id).collect();
    assert!(voters.len() == 3 && !voters.contains(&dead), "{voters:?}");
    cluster.stop(4).await;
    cluster.submit(3).await;
}

#[tokio::test(start_paused = true)]
async fn unreachable_or_foreign_controller_cannot_be_added() {
    let cluster = Cluster::started(1).await;
    let unused = cluster.network.reserve();
    let answer = cluster.raft(1).add_learner(7, unused).await.unwrap_err().to_string();
    assert!(answer.contains("no answer"), "{answer}");
    let answer = cluster.raft(1).add_learner(7, String::from("not an address")).await;
    assert!(answer.unwrap_err().to_string().contains("is not an address"));

    let mut other = Cluster::on(cluster.network.clone(), 1);
    other.start(1).await;
    other.leader().await;
    let address = other.peers[&1].clone();
    let answer = cluster.raft(1).add_learner(2, address).await.unwrap_err().to_string();
    assert!(answer.contains("this is controller 1"), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn bootstrap_waits_for_all_peers() {
    let mut cluster = Cluster::new(3);
    cluster.start(1).await;
    cluster.start(2).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.raft(1).cluster_id(), "");
    assert_eq!(cluster.raft(2).cluster_id(), "");
    cluster.start(3).await;
    cluster.submit(1).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn wiped_member_cannot_rejoin() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(5).await;
    // Include controller 1, which bootstrapped the cluster.
    for id in [3, 1] {
        cluster.stop(id).await;
        wipe(&cluster.path(id));
        cluster.start(id).await;
        cluster.await_eviction(id, &format!("drigs cluster remove {id}")).await;
        assert_eq!(
            cluster.raft(id).status().last_log,
            None,
            "the wiped controller received entries"
        );
        cluster.stop(id).await;
        if id == 3 {
            let leader = cluster.leader().await;
            cluster.raft(leader).remove_member(3).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn data_directory_is_exclusive() {
    let mut cluster = Cluster::started(1).await;
    let second = cluster.try_start(1).await.unwrap_err();
    let pid = std::process::id().to_string();
    assert!(
        matches!(&second, OpenError::Store(store::Error::Locked { pid: held, .. }) if *held == pid),
        "{second}"
    );
    cluster.stop(1).await;

    let path = cluster.path(1);
    let address = cluster.network.reserve();
    cluster.peers.insert(2, address);
    std::fs::rename(&path, cluster.path(2)).unwrap();
    let foreign = cluster.try_start(2).await.unwrap_err();
    assert!(matches!(
        foreign,
        OpenError::Store(store::Error::OtherNode { found: 1, expected: 2, .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn invalid_settings_are_rejected() {
    let mut cluster = Cluster::new(1);
    cluster.tune = |config| config.election_min = config.heartbeat;
    let wrong = cluster.try_start(1).await.unwrap_err().to_string();
    assert!(wrong.contains("at least twice as long"), "{wrong}");
}
