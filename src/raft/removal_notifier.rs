//! Notifies removed controllers of their removal.
//!
//! A restarted controller probes only the peers that it knew. If those are gone, several removed controllers could form a second
//! cluster. The leader therefore contacts each at its last address until it replies.

use std::{collections::BTreeSet, sync::Weak, time::Duration};

use futures::future::join_all;
use tokio::time::sleep;
use tracing::info;

use crate::raft::{NodeId, Raft, replica::Replica};
use crate::rpc::proto::ProbeRequest;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn run(replica: Weak<Replica>) {
    let mut notified = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(inner) = replica.upgrade() else { return };
        let raft = Raft { inner };
        if raft.leader_metrics().is_ok() {
            raft.notify_removed(&mut notified).await;
        }
    }
}

impl Raft {
    async fn notify_removed(&self, notified: &mut BTreeSet<NodeId>) {
        let former = self.inner.shared.former_members();
        let probes =
            former.iter().filter(|(id, _)| !notified.contains(id)).map(async |(id, address)| {
                let mut peer = self.inner.network.peer(*id, address).ok()?;
                let notice = ProbeRequest { receiver_was_removed: true, ..ProbeRequest::default() };
                peer.probe_with(notice, PROBE_TIMEOUT).await.ok()?;
                Some(*id)
            });
        for controller in join_all(probes).await.into_iter().flatten() {
            info!(controller, "notified a former controller of its removal");
            notified.insert(controller);
        }
    }
}
