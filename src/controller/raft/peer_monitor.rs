//! Logs once when the leader loses contact with a controller, and once when contact returns.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::sleep;
use tracing::{info, warn};

use crate::raft::{NodeId, peers::Peers};
use drigs_core::model::Collect as _;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(peers: Peers) {
    // `None` on a follower and during a leader's first interval, before peers have had time to reply.
    let mut known: Option<BTreeSet<NodeId>> = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let Ok(metrics) = peers.leader_metrics() else {
            known = None;
            continue;
        };
        let Some(before) = &mut known else {
            known = Some(BTreeSet::new());
            continue;
        };
        let members = metrics.membership_config.membership().nodes().map(|(id, _)| *id).into_set();
        let reached = |id: &NodeId| peers.is_reachable(&metrics, *id);
        let unreachable = members.iter().copied().filter(|id| !reached(id)).into_set();
        for controller in unreachable.difference(before) {
            let reason = peers.network.failures.get(*controller);
            let reason = reason.unwrap_or_else(|| String::from("no response"));
            warn!(controller, reason, "a controller is unreachable");
        }
        for controller in before.difference(&unreachable).filter(|id| members.contains(id)) {
            info!(controller, "a controller is reachable again");
        }
        *before = unreachable;
    }
}
