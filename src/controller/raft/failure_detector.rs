//! Starts an election early when the leader's process is known to be dead.
//!
//! A follower that merely misses heartbeats waits for its election timeout. If its connection to the leader breaks and new
//! connections are *refused*, it starts a Raft pre-vote at once. Voters that still hear from the leader reject the pre-vote, so
//! this affects only the timing of elections, never safety.
//!
//! A controller also requests a pre-vote as soon as it starts. The request is rejected if a leader exists. After a full outage, it
//! lets the controllers elect a leader as soon as a majority is running.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    async_runtime::WatchReceiver as _, errors::Fatal as CoreFatal, raft::TransferLeaderRequest,
};
use rand::RngExt as _;
use tokio::time::sleep;
use tracing::info;

use crate::raft::{
    NodeId,
    state_machine::Core,
    status::voters,
    types::{Instant, Metrics, Types},
};
use drigs_client::rpc::connector::Connector;

#[derive(Clone)]
pub struct FailureDetector {
    id: NodeId,
    core: Core,
    connector: Connector,
    /// Set while this follower is checking whether the leader's process is dead.
    checking: Arc<AtomicBool>,
}

/// Delays before each connection attempt that tests whether the leader's process is dead. One attempt is not enough, because an
/// exiting process may close its connections before its listening socket.
const PAUSES_MS: [u64; 8] = [0, 1, 2, 4, 8, 16, 32, 64];
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// Delay between the elections that successive followers start after they find the leader dead. Followers go in ID order, to avoid
/// split votes.
const STAGGER: Duration = Duration::from_millis(25);
/// Number of pre-votes to try before falling back to the election timeout.
const ROUNDS: u32 = 5;
/// Number of pre-votes to try at startup, when peers may still be loading their state.
const ROUNDS_AT_START: u32 = 100;
const PAUSES_AT_START_MS: std::ops::Range<u64> = 50..150;

impl FailureDetector {
    pub fn new(id: NodeId, core: Core, connector: Connector) -> Self {
        FailureDetector { id, core, connector, checking: Arc::default() }
    }

    /// Handles the loss of a gRPC stream from controller `peer`. If `peer` is the leader, checks in the background whether it is
    /// dead.
    pub fn suspect(&self, peer: NodeId) {
        let leads = self.core.metrics().borrow_watched().current_leader == Some(peer);
        if !leads || self.checking.swap(true, Ordering::SeqCst) {
            return;
        }
        let this = self.clone();
        drigs_client::spawn(async move {
            // An error means that the Raft core has stopped, so no election is needed.
            let _ = this.check_leader(peer).await;
            this.checking.store(false, Ordering::SeqCst);
        });
    }

    async fn check_leader(&self, leader: NodeId) -> Result<(), CoreFatal<Types>> {
        let node = self.metrics().membership_config.membership().get_node(&leader).cloned();
        let address = node.map(|node| node.addr).unwrap_or_default();
        if !is_refused(&self.connector, &address).await {
            return Ok(());
        }
        info!(
            leader,
            "the leader refuses connections, so its process has probably exited; starting an election"
        );
        self.campaign_after(leader).await
    }

    /// Runs for election after `leader` is found dead, without waiting for the election timeout. Tries a few times, and stops as
    /// soon as the leader or this controller's vote changes.
    pub async fn campaign_after(&self, leader: NodeId) -> Result<(), CoreFatal<Types>> {
        let known = self.metrics();
        let leads = |now: &Metrics| now.current_leader == Some(leader) && now.vote == known.vote;
        if !leads(&known) {
            return Ok(());
        }
        // In openraft, a transfer request for another node is the way to drop a leader's lease early.
        let release = TransferLeaderRequest::new(known.vote, leader, None);
        // The core rejects only transfers whose target is this controller.
        let _ = self.core.handle_transfer_leader(release).await?;

        let others: Vec<NodeId> = voters(&known).into_iter().filter(|id| *id != leader).collect();
        let rank = others.iter().take_while(|id| **id != self.id).count();
        let before = STAGGER * rank as u32;
        let after = STAGGER * others.len() as u32 - before;
        for _ in 0..ROUNDS {
            // Give the other followers time to detect the failure too.
            let jitter = Duration::from_millis(rand::rng().random_range(3..8));
            sleep(before + jitter).await;
            if !leads(&self.metrics()) {
                return Ok(());
            }
            self.core.trigger().elect(true).await?;
            sleep(after).await;
        }
        Ok(())
    }

    /// Speeds up the first election after startup by requesting pre-votes at once, instead of waiting for the election timeout.
    /// Stops when this controller hears from a leader, casts a real vote or runs out of tries.
    pub async fn campaign_at_start(&self) -> Result<(), CoreFatal<Types>> {
        let before = self.last_contact().await?;
        for _ in 0..ROUNDS_AT_START {
            self.core.trigger().elect(true).await?;
            let pause = rand::rng().random_range(PAUSES_AT_START_MS);
            sleep(Duration::from_millis(pause)).await;
            if self.last_contact().await? != before {
                break;
            }
        }
        Ok(())
    }

    /// Returns when this controller last heard from a leader or voted.
    async fn last_contact(&self) -> Result<Option<Instant>, CoreFatal<Types>> {
        self.core.with_raft_state(|state| state.vote_last_modified()).await
    }

    fn metrics(&self) -> Metrics {
        self.core.metrics().borrow_watched().clone()
    }
}

/// Whether `address` refuses a connection within a few tries. A timeout does not count as a refusal.
async fn is_refused(connector: &Connector, address: &str) -> bool {
    for pause in PAUSES_MS {
        sleep(Duration::from_millis(pause)).await;
        if connector.is_refused(address, CONNECT_TIMEOUT).await {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::{Connector, is_refused};

    #[tokio::test]
    async fn only_refused_connections_count_as_dead() {
        let listener = tokio::net::TcpListener::bind(test_support::ports::reserve()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert!(!is_refused(&Connector::Tcp, &address).await, "the port is still open");
        drop(listener);
        assert!(is_refused(&Connector::Tcp, &address).await);
        assert!(!is_refused(&Connector::Tcp, "no such host:7070").await);
    }
}
