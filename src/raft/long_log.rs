//! Log compaction for the cases that openraft does not handle: large entries and unreachable members.

use std::{sync::Weak, time::Duration};

use tokio::time::sleep;
use tracing::{info, warn};

use crate::raft::{Config, Raft, replica::Replica};

/// Size limits of the Raft log. See [`Config`] for each limit.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    checkpoint_bytes: u64,
    keep_bytes: u64,
    longest: u64,
    largest: u64,
}

const LOOK_AT_LOG: Duration = Duration::from_secs(1);
/// Consecutive checks that must find the log too long before leadership is transferred.
const LOOKS_BEFORE: u32 = 5;

impl Limits {
    /// Returns the configured log limits, or `None` if compaction is disabled.
    pub(super) fn of(config: &Config) -> Option<Limits> {
        let limits = Limits {
            checkpoint_bytes: config.checkpoint_bytes,
            keep_bytes: config.keep_bytes,
            longest: config.longest_log,
            largest: config.largest_log,
        };
        (!config.keep_log).then_some(limits)
    }
}

/// Triggers checkpoints and log purges by size. openraft counts only entries, and a few thousand large jobs could fill the disk.
pub(super) async fn let_go_by_size(replica: Weak<Replica>, limits: Limits) {
    loop {
        sleep(LOOK_AT_LOG).await;
        let Some(inner) = replica.upgrade() else { return };
        let raft = Raft { inner };
        let metrics = raft.metrics();
        let durable = metrics.snapshot.map_or(0, |at| at.index);
        let applied = metrics.last_applied.map_or(0, |at| at.index);
        let purged = metrics.purged.map_or(0, |at| at.index);
        let (behind, let_go) = raft
            .inner
            .log
            .size(|size| (size.bytes_after(durable), size.followed_by(limits.keep_bytes)));
        let trigger = raft.inner.core.trigger();
        // Errors mean that the Raft core has stopped, which the watchdog reports.
        if behind > limits.checkpoint_bytes && applied > durable {
            let _ = trigger.snapshot().await;
        }
        if let Some(upto) = let_go.map(|upto| upto.min(durable)).filter(|upto| *upto > purged) {
            let _ = trigger.purge_log(upto).await;
        }
    }
}

/// Transfers leadership when the log is too long. openraft keeps the leader's log while an unreachable member still needs it; a
/// new leader has a short log, and later sends that member a snapshot.
pub(super) async fn hand_over_when_long(replica: Weak<Replica>, limits: Limits) {
    let mut looks = 0;
    loop {
        sleep(LOOK_AT_LOG).await;
        let Some(inner) = replica.upgrade() else { return };
        let raft = Raft { inner };
        let Ok(metrics) = raft.leading() else {
            looks = 0;
            continue;
        };
        let first = metrics.purged.map_or(0, |purged| purged.index);
        let length = metrics.last_log_index.unwrap_or(0).saturating_sub(first);
        let bytes = raft.inner.log.size(|size| size.bytes());
        let Some(successor) = raft.most_caught_up(&metrics) else { continue };
        let too_long = length > limits.longest || bytes > limits.largest;
        looks = if too_long { looks + 1 } else { 0 };
        // The delay keeps two controllers with long logs from constantly passing leadership back and forth.
        if looks < LOOKS_BEFORE || !raft.is_reachable(&metrics, successor) {
            continue;
        }
        looks = 0;
        info!(
            length,
            bytes,
            successor,
            "an unreachable controller blocks log compaction; transferring leadership"
        );
        if let Err(error) = raft.hand_over(Some(successor)).await {
            warn!(%error, "cannot transfer leadership to compact the log");
        }
    }
}
