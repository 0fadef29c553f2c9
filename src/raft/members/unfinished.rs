//! Completes membership changes that an earlier leader left in joint consensus.
//!
//! Changing the voters takes two log entries. Between them, commits need majorities of both the old and the new voters (section 6
//! of the Raft paper). If the leader fails at that point, one further failure can stall a cluster of three.

use std::{collections::BTreeSet, sync::Weak, time::Duration};

use openraft::ChangeMembers;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::raft::{MemberError, Raft, replica::Replica, types::Metrics};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn is_joint(metrics: &Metrics) -> bool {
    metrics.membership_config.membership().get_joint_config().len() > 1
}

/// Periodically completes any unfinished membership change while this controller is the leader.
pub(in crate::raft) async fn finish_changes(replica: Weak<Replica>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(inner) = replica.upgrade() else { return };
        let raft = Raft { inner };
        if !raft.leader_metrics().is_ok_and(|metrics| is_joint(&metrics)) {
            continue;
        }
        // A membership change in progress completes the unfinished one itself.
        let Ok(_guard) = raft.inner.membership_lock.try_lock() else { continue };
        match raft.finish_change().await {
            Ok(()) => info!("completed a membership change that an earlier leader started"),
            Err(error) => warn!(%error, "cannot complete an interrupted membership change"),
        }
    }
}

impl Raft {
    /// Leaves joint consensus. In openraft, adding an empty set of voters does this.
    pub(super) async fn finish_change(&self) -> Result<(), MemberError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }
}
