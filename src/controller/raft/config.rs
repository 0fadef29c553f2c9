//! Configuration of a Raft replica.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use crate::blocking::BlockingExecutor;
use crate::raft::{Clock, Fatal, NodeId, OpenError};
use drigs_client::rpc::connector::Connector;
use drigs_core::level::FEATURE_LEVEL;

#[derive(Clone, derive_more::Debug)]
// Other fields may hold secrets.
#[debug("Config {{ node_id: {node_id:?}, data_dir: {data_dir:?}, peers: {peers:?}, .. }}")]
pub struct Config {
    pub node_id: NodeId,
    pub data_dir: PathBuf,
    /// Addresses of all controllers of a new cluster, including this one. After bootstrap, the stored membership is authoritative
    /// and this list is only used to find peers.
    pub peers: BTreeMap<NodeId, String>,
    /// Cluster secret that peers must present. Identical on all controllers.
    pub token: Option<String>,
    pub heartbeat: Duration,
    /// Lower bound of the randomized election timeout; `election_max` is the upper bound. After hearing from the leader, a follower
    /// refuses to vote for another candidate until the upper bound has passed.
    pub election_min: Duration,
    pub election_max: Duration,
    /// Time to wait for a proposed write to commit. After that, the caller is told that the write may or may not have succeeded.
    pub patience: Duration,
    /// Number of log entries between checkpoints. A checkpoint syncs the state database to disk, so that older log entries can be
    /// deleted.
    pub checkpoint_every: u64,
    /// Log growth, in bytes, that triggers an early checkpoint (a sync of the state database that allows log compaction).
    pub checkpoint_bytes: u64,
    /// Number of already applied entries that log compaction keeps, so that a slightly lagging follower can catch up without a
    /// snapshot.
    pub keep_entries: u64,
    /// Maximum total size, in bytes, of the already applied entries that log compaction keeps for lagging followers.
    pub keep_bytes: u64,
    /// Disables log compaction, so that the whole log can be inspected later.
    pub keep_log: bool,
    /// Minimum number of entries that one log compaction removes.
    pub purge_batch: u64,
    /// Size of the in-memory cache of recent log entries, in bytes.
    pub recent_bytes: usize,
    /// Log length, in entries, above which the leader hands over leadership so that it can shrink its log. A leader must keep the
    /// entries that an unreachable member still needs; a follower may delete them.
    pub longest_log: u64,
    /// Log size, in bytes, above which the leader hands over leadership so that it can shrink its log. A leader must keep the
    /// entries that an unreachable member still needs; a follower may delete them.
    pub largest_log: u64,
    /// Largest state database, in bytes, that gets an integrity check at startup. A larger one is checked in the background, and
    /// only after an unclean shutdown.
    pub most_checked: u64,
    /// Delay between startup and a deferred integrity check of the state database.
    pub check_after: Duration,
    /// Time for which the Raft core may be unresponsive before the process exits.
    pub stuck_after: Duration,
    /// Time for which applying committed entries may stall before the process exits.
    pub applies_within: Duration,
    /// Time allowed for a client to read one chunk of a backup.
    pub reader_patience: Duration,
    /// Highest [feature level](drigs_core::level) that this replica supports. Lowering it makes the replica behave like an older
    /// DRIGS version.
    pub feature_level: u32,
    /// Clock that timestamps this replica's proposals.
    pub clock: Clock,
    /// Called on a fatal error. The default exits the process.
    pub on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
    /// Executor for blocking disk I/O.
    pub hands: BlockingExecutor,
    /// Connector used to reach other controllers.
    pub ways: Connector,
}

impl Config {
    /// Returns the default configuration, tuned for sub-second failover on a busy but not overloaded machine.
    pub fn new(
        node_id: NodeId,
        data_dir: PathBuf,
        peers: BTreeMap<NodeId, String>,
        token: Option<String>,
    ) -> Self {
        Config {
            node_id,
            data_dir,
            peers,
            token,
            heartbeat: Duration::from_millis(60),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(400),
            patience: Duration::from_secs(10),
            checkpoint_every: 10_000,
            checkpoint_bytes: 64 << 20,
            keep_entries: 5_000,
            keep_bytes: 64 << 20,
            keep_log: false,
            purge_batch: 256,
            recent_bytes: 32 << 20,
            longest_log: 200_000,
            largest_log: 1 << 30,
            most_checked: 256 << 20,
            check_after: Duration::from_secs(30),
            stuck_after: Duration::from_secs(30),
            applies_within: Duration::from_secs(120),
            reader_patience: Duration::from_secs(30),
            feature_level: FEATURE_LEVEL,
            clock: Clock::start(),
            on_fatal: Arc::new(Fatal::exit),
            hands: BlockingExecutor::default(),
            ways: Connector::default(),
        }
    }

    /// Validates the settings. An error names the invalid setting and its allowed values.
    pub(super) fn check(&self) -> Result<(), OpenError> {
        let invalid = |problem: String| Err(OpenError::Config(problem));
        if !self.peers.contains_key(&self.node_id) {
            return invalid(format!("controller {} is missing from the peer list", self.node_id));
        }
        if !(1..=FEATURE_LEVEL).contains(&self.feature_level) {
            return invalid(format!(
                "feature level {} is out of range: 1 to {FEATURE_LEVEL}",
                self.feature_level
            ));
        }
        if self.heartbeat < Duration::from_millis(10) {
            return invalid(format!(
                "the heartbeat interval ({:?}) must be at least 10ms",
                self.heartbeat
            ));
        }
        if self.election_min < 2 * self.heartbeat {
            return invalid(format!(
                "the election timeout ({:?}) must be at least twice as long as the heartbeat interval ({:?})",
                self.election_min, self.heartbeat
            ));
        }
        if self.election_max <= self.election_min {
            return invalid(format!(
                "the longest election timeout ({:?}) must exceed the shortest ({:?})",
                self.election_max, self.election_min
            ));
        }
        Ok(())
    }
}
