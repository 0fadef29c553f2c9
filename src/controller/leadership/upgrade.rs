//! Completes a rolling upgrade. Once every controller supports a newer [feature level](drigs_core::level), the leader raises the
//! cluster to it.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::leadership::term::Term;
use crate::raft::Raft;
use drigs_core::state::Command;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a new leader first checks whether all controllers have been upgraded.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(200);

pub async fn run(
    raft: Raft,
    mut terms: watch::Receiver<Option<Arc<Term>>>,
    stopping: CancellationToken,
) {
    let mut pause = FIRST_CHECK_DELAY;
    loop {
        tokio::select! {
            () = tokio::time::sleep(pause) => pause = CHECK_INTERVAL.min(2 * pause),
            Ok(()) = terms.changed() => {
                pause = FIRST_CHECK_DELAY;
                continue;
            }
            () = stopping.cancelled() => return,
        }
        let Some(term) = terms.borrow().clone() else { continue };
        let Some(level) = raft.next_feature_level().await else { continue };
        match term.propose(vec![Command::RaiseFeatureLevel { level }]).await {
            Ok(_) => {
                info!(level, "raised the cluster's feature level; newer features are now enabled")
            }
            Err(error) => {
                warn!(level, %error, "cannot raise the feature level, so new features stay disabled; will retry");
            }
        }
    }
}
