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

const LOOK: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_millis(500);

pub(super) async fn tell(replica: Weak<Replica>) {
    let mut told = BTreeSet::new();
    loop {
        sleep(LOOK).await;
        let Some(inner) = replica.upgrade() else { return };
        let raft = Raft { inner };
        if raft.leading().is_ok() {
            raft.tell_former_members(&mut told).await;
        }
    }
}

impl Raft {
    async fn tell_former_members(&self, told: &mut BTreeSet<NodeId>) {
        let former = self.inner.shared.former_members();
        let telling =
            former.iter().filter(|(id, _)| !told.contains(id)).map(async |(id, address)| {
                let mut peer = self.inner.network.peer(*id, address).ok()?;
                let word = ProbeRequest { receiver_was_removed: true, ..ProbeRequest::default() };
                peer.ask(word, PATIENCE).await.ok()?;
                Some(*id)
            });
        for controller in join_all(telling).await.into_iter().flatten() {
            info!(controller, "notified a former controller of its removal");
            told.insert(controller);
        }
    }
}
