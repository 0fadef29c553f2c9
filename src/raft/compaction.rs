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
    max_entries: u64,
    max_bytes: u64,
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks that must find the log too long before leadership is transferred.
const REQUIRED_CHECKS: u32 = 5;

impl Limits {
    /// Returns the configured log limits, or `None` if compaction is disabled.
    pub(super) fn from_config(config: &Config) -> Option<Limits> {
        let limits = Limits {
            checkpoint_bytes: config.checkpoint_bytes,
            keep_bytes: config.keep_bytes,
            max_entries: config.longest_log,
            max_bytes: config.largest_log,
        };
        (!config.keep_log).then_some(limits)
    }
}

/// Triggers checkpoints and log purges by size. openraft counts only entries, and a few thousand large jobs could fill the disk.
pub(super) async fn compact_by_size(replica: Weak<Replica>, limits: Limits) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(inner) = replica.upgrade() else { return };
        let raft = Raft { inner };
        let metrics = raft.metrics();
        let durable = metrics.snapshot.map_or(0, |at| at.index);
        let applied = metrics.last_applied.map_or(0, |at| at.index);
        let purged = metrics.purged.map_or(0, |at| at.index);
        let (behind, purge_to) = raft
            .inner
            .log
            .size(|size| (size.bytes_after(durable), size.followed_by(limits.keep_bytes)));
        let trigger = raft.inner.core.trigger();
        // Errors mean that the Raft core has stopped, which the watchdog reports.
        if behind > limits.checkpoint_bytes && applied > durable {
            let _ = trigger.snapshot().await;
        }
        if let Some(upto) = purge_to.map(|upto| upto.min(durable)).filter(|upto| *upto > purged) {
            let _ = trigger.purge_log(upto).await;
        }
    }
}

/// Transfers leadership when the log is too long. openraft keeps the leader's log while an unreachable member still needs it; a
/// new leader has a short log, and later sends that member a snapshot.
pub(super) async fn transfer_when_too_long(replica: Weak<Replica>, limits: Limits) {
    let mut checks = 0;
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(inner) = replica.upgrade() else { return };
        let raft = Raft { inner };
        let Ok(metrics) = raft.leader_metrics() else {
            checks = 0;
            continue;
        };
        let first = metrics.purged.map_or(0, |purged| purged.index);
        let length = metrics.last_log_index.unwrap_or(0).saturating_sub(first);
        let bytes = raft.inner.log.size(|size| size.bytes());
        let Some(successor) = raft.most_caught_up(&metrics) else { continue };
        let too_long = length > limits.max_entries || bytes > limits.max_bytes;
        checks = if too_long { checks + 1 } else { 0 };
        // The delay keeps two controllers with long logs from constantly passing leadership back and forth.
        if checks < REQUIRED_CHECKS || !raft.is_reachable(&metrics, successor) {
            continue;
        }
        checks = 0;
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
