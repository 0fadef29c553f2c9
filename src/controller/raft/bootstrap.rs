//! Bootstraps a new cluster.
//!
//! All controllers are started with the same peer list, and the one with the lowest ID creates the cluster. It waits until *every*
//! peer reports that it has no data. Otherwise a controller that lost its disk could create a second cluster.
//!
//! Every peer stores the cluster ID before the first log entry is written. So if a member of an existing cluster has no cluster ID,
//! it has lost its data, and must not vote under its old controller ID.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use openraft::BasicNode;
use rand::RngExt as _;
use tokio::{sync::watch, time::Instant};
use tracing::{info, warn};
use uuid::Uuid;

use crate::raft::{
    Fatal, NodeId,
    alarm::Alarm,
    network::{Network, PeerError},
    state_machine::Core,
};
use drigs_client::rpc::proto::ProbeResponse;
use drigs_core::model::Collect as _;

pub struct Bootstrap {
    pub id: NodeId,
    pub peers: BTreeMap<NodeId, String>,
    pub network: Network,
    pub core: Core,
    pub alarm: Alarm,
    /// Publishes the reason why this controller has not joined a cluster yet, such as an unreachable peer. Holds `None` once it has
    /// joined.
    pub waits_for: watch::Sender<Option<String>>,
}

/// The next bootstrap step for a controller that has no data yet, decided from its peers' replies.
enum Step {
    /// Keep waiting. The text gives the reason: for example, a peer is unreachable, or another controller must create the
    /// cluster.
    Wait(String),
    Initialize,
    /// Bootstrap is finished: this controller now belongs to a cluster, whose leader will send it the Raft log.
    Joined,
    Rejected(String),
    DataLost(String),
}

const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after startup during which the peers are polled more often, so that controllers started together form a cluster quickly.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(20);

impl Bootstrap {
    /// Polls the peers until this controller belongs to a cluster.
    pub async fn run(self) {
        let started = Instant::now();
        loop {
            match self.next_step().await {
                Step::Joined => break,
                Step::Rejected(message) => {
                    return self.alarm.raise(Fatal { exit_code: Fatal::IDENTITY, message });
                }
                Step::DataLost(message) => return self.alarm.raise_damage(message),
                Step::Initialize => match self.initialize().await {
                    Ok(cluster_id) => {
                        info!(%cluster_id, "bootstrapped a new cluster");
                        break;
                    }
                    Err(error) => warn!(%error, "cannot bootstrap the cluster; retrying"),
                },
                Step::Wait(reason) => self.wait_for(reason),
            }
            let pause = if started.elapsed() < FAST_POLL_PERIOD { 100..300 } else { 1000..2000 };
            let pause = rand::rng().random_range(pause);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.waits_for.send_replace(None);
    }

    fn wait_for(&self, reason: String) {
        if self.waits_for.send_replace(Some(reason.clone())).as_ref() != Some(&reason) {
            info!("waiting to join a cluster: {reason}");
        }
    }

    async fn next_step(&self) -> Step {
        let answers = self.probe_all().await;
        let existing = answers.values().flatten().find(|answer| !answer.empty);
        if let Some(existing) = existing {
            return self.step_for_existing_cluster(existing);
        }
        let lowest = self.peers.keys().next().copied().unwrap_or(self.id);
        if self.id != lowest {
            return match self.network.dir.cluster_id() {
                Some(_) => Step::Joined,
                None => {
                    Step::Wait(format!("controller {lowest} has not bootstrapped the cluster yet"))
                }
            };
        }
        let errors = answers.iter().filter_map(|(id, answer)| {
            let (address, error) = (&self.peers[id], answer.as_ref().err()?);
            Some(format!("cannot contact controller {id} at {address}: {error}"))
        });
        match errors.collect::<Vec<_>>() {
            errors if errors.is_empty() => Step::Initialize,
            errors => Step::Wait(errors.join("; ")),
        }
    }

    fn step_for_existing_cluster(&self, existing: &ProbeResponse) -> Step {
        let ProbeResponse { cluster_id, voters, .. } = existing;
        let id = self.id;
        if self.network.dir.cluster_id().is_some() {
            return Step::Joined;
        }
        if voters.contains(&id) || existing.sender_is_member {
            return Step::DataLost(format!(
                "controller {id} is a member of cluster {cluster_id}, but the data directory {} is empty. If its data is elsewhere (another --data-dir, an unmounted disk), start it with that data. \
                 If the data is lost, ID {id} must not be used again: run `drigs cluster remove {id}`, start the controller with a new ID, then run `drigs cluster add`",
                self.network.dir.path().display()
            ));
        }
        if existing.sender_removed {
            return Step::Rejected(format!(
                "controller {id} was removed from cluster {cluster_id}, and IDs cannot be reused: start this controller with a new ID, then run `drigs cluster add`"
            ));
        }
        let address = self.peers.get(&id).map_or("", String::as_str);
        Step::Wait(format!(
            "cluster {cluster_id} already exists; run `drigs cluster add {id} {address}` to add this controller"
        ))
    }

    async fn probe_all(&self) -> BTreeMap<NodeId, Result<ProbeResponse, PeerError>> {
        let others = self.peers.iter().filter(|(id, _)| **id != self.id);
        let probes = others.map(|(id, address)| async move {
            let probe = async { self.network.peer(*id, address)?.probe(PEER_TIMEOUT).await };
            (*id, probe.await)
        });
        join_all(probes).await.into_map()
    }

    /// Creates the cluster: stores its ID locally, then on the peers, and then writes the first log entry. This order lets a
    /// bootstrap that crashed resume with the same cluster ID.
    async fn initialize(&self) -> anyhow::Result<String> {
        let cluster_id =
            self.network.dir.cluster_id().unwrap_or_else(|| Uuid::new_v4().to_string());
        self.network.dir.join(&cluster_id)?;
        for (id, address) in self.peers.iter().filter(|(id, _)| **id != self.id) {
            self.network.peer(*id, address)?.join(&cluster_id, PEER_TIMEOUT).await?;
        }
        let members =
            self.peers.iter().map(|(id, addr)| (*id, BasicNode { addr: addr.clone() })).into_map();
        self.core.initialize(members).await?;
        Ok(cluster_id)
    }
}
