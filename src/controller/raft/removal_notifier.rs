//! Notifies removed controllers of their removal.
//!
//! A controller that was removed while it was down normally learns this from its old peers when it restarts. If those are gone,
//! several removed controllers could form a second cluster. The leader therefore contacts each at its last address until it
//! replies.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::sleep;
use tracing::info;

use crate::raft::{peers::Peers, state_machine::Shared};
use drigs_client::rpc::proto::ProbeRequest;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn run(peers: Peers, shared: Arc<Shared>) {
    let mut notified = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        if peers.leader_metrics().is_err() {
            continue;
        }
        let mut former = shared.former_members();
        former.retain(|(id, _)| !notified.contains(id));
        let notice = ProbeRequest { receiver_was_removed: true, ..ProbeRequest::default() };
        for controller in peers.network.probe_all(former, notice, PROBE_TIMEOUT).await.into_keys() {
            info!(controller, "notified a former controller of its removal");
            notified.insert(controller);
        }
    }
}
