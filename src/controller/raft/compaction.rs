//! Log compaction for the cases that openraft does not handle: large entries and unreachable members.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tracing::{info, warn};

use crate::raft::{Config, log_storage::LogStorage, peers::Peers};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive checks that must find the Raft log too long before the leader steps down. A leader cannot delete entries
/// that an unreachable controller still needs, but it can once it is a follower.
const REQUIRED_CHECKS: u32 = 5;

/// Compacts the Raft log when its size in bytes exceeds the limits. openraft compacts only by entry count, so a few thousand
/// large job submissions could otherwise fill the disk.
pub async fn compact_by_size(peers: Peers, log: LogStorage, config: Arc<Config>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let metrics = peers.metrics();
        let durable = metrics.snapshot.map_or(0, |at| at.index);
        let applied = metrics.last_applied.map_or(0, |at| at.index);
        let purged = metrics.purged.map_or(0, |at| at.index);
        let (behind, purge_to) =
            log.size(|size| (size.bytes_after(durable), size.followed_by(config.keep_bytes)));
        let trigger = peers.core.trigger();
        // Errors mean that the Raft core has stopped, which the watchdog reports.
        if behind > config.checkpoint_bytes && applied > durable {
            let _ = trigger.snapshot().await;
        }
        if let Some(upto) = purge_to.map(|upto| upto.min(durable)).filter(|upto| *upto > purged) {
            let _ = trigger.purge_log(upto).await;
        }
    }
}

/// Transfers leadership whenever the leader's Raft log stays too long. openraft does not let a leader delete entries that an
/// unreachable controller still needs, but followers do delete them. So the new leader has a short log, and sends that controller
/// a snapshot when it returns.
pub async fn transfer_when_too_long(peers: Peers, log: LogStorage, config: Arc<Config>) {
    let mut checks = 0;
    loop {
        sleep(CHECK_INTERVAL).await;
        let Ok(metrics) = peers.leader_metrics() else {
            checks = 0;
            continue;
        };
        let first = metrics.purged.map_or(0, |purged| purged.index);
        let length = metrics.last_log_index.unwrap_or(0).saturating_sub(first);
        let bytes = log.size(|size| size.bytes());
        let Some(successor) = peers.most_caught_up(&metrics) else { continue };
        let too_long = length > config.longest_log || bytes > config.largest_log;
        checks = if too_long { checks + 1 } else { 0 };
        // The delay keeps two controllers with long logs from constantly passing leadership back and forth.
        if checks < REQUIRED_CHECKS || !peers.is_reachable(&metrics, successor) {
            continue;
        }
        checks = 0;
        info!(
            length,
            bytes,
            successor,
            "transferring leadership so that this controller can shorten its Raft log; as the leader, it must keep every entry that an unreachable controller lacks"
        );
        if let Err(error) = peers.transfer_leadership(Some(successor)).await {
            warn!(%error, "cannot transfer leadership, so the Raft log keeps growing with entries kept for an unreachable controller; restart or remove that controller");
        }
    }
}
