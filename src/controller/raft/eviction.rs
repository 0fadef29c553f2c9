//! Shuts this controller down when it must no longer take part in Raft, for example after its removal from the cluster. A
//! permanent reason is saved in the data directory, so that restarts fail too.
//!
//! A controller learns the reason when a peer rejects one of its requests. It also asks its peers at startup and periodically.

use std::sync::Arc;

use tonic::{Status, metadata::MetadataMap};

use crate::raft::{Fatal, NodeId, alarm::Alarm};
use crate::store::{self, DataDir, Dismissal};
use drigs_core::model::lineage::{self, Relation};

/// The reason why a controller must stop participating in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Eviction {
    Removed,
    /// An operator rebuilt the cluster without this controller, using `drigs cluster recover`. Holds the new cluster ID.
    Superseded(String),
    /// Another process is running with this controller's ID.
    Duplicate,
    /// This controller's log lacks entries that it acknowledged to the leader.
    LostEntries {
        acknowledged: u64,
        last: u64,
    },
    /// This controller's state differs from the majority's after the given log entry.
    Diverged {
        entry: u64,
    },
}

/// Shuts this controller down when it must no longer take part in Raft, for example because it was removed from the cluster.
#[derive(Clone)]
pub struct Evictor {
    pub id: NodeId,
    pub dir: Arc<DataDir>,
    pub alarm: Alarm,
    pub is_managed: bool,
}

const REPLACE_HINT: &str = "This controller must not vote again: start a controller with an empty directory and a new ID, then run `drigs cluster replace`";
const REASON_HEADER: &str = "drigs-verdict";
const CLUSTER_HEADER: &str = "drigs-judge";
const REMOVED: &str = "removed";
const SUPERSEDED: &str = "left-behind";

/// Whether a data directory does not open because its data is damaged or outdated.
pub fn is_damage(error: &store::Error) -> bool {
    matches!(
        error,
        store::Error::Corrupt { .. } | store::Error::Dismissed { cause: Dismissal::Damaged, .. }
    )
}

/// Returns the gRPC error for a request from a controller that was removed from `cluster_id`.
pub fn refuse_removed(sender: NodeId, cluster_id: &str) -> Status {
    refusal(REMOVED, cluster_id, &format!("controller {sender} was removed"))
}

/// Returns the gRPC error for a request from a controller that was left out when `drigs cluster recover` rebuilt the cluster.
pub fn refuse_superseded(sender: NodeId, cluster_id: &str) -> Status {
    let reason = format!(
        "the cluster was recovered without controller {sender}, which is therefore no longer a member"
    );
    refusal(SUPERSEDED, cluster_id, &reason)
}

fn refusal(code: &'static str, cluster_id: &str, reason: &str) -> Status {
    let mut status = Status::failed_precondition(format!("cluster {cluster_id}: {reason}"));
    status.metadata_mut().insert(REASON_HEADER, tonic::metadata::MetadataValue::from_static(code));
    // An ID that is not a valid header value could not match any cluster, so it is omitted.
    if let Ok(cluster_id) = cluster_id.parse() {
        status.metadata_mut().insert(CLUSTER_HEADER, cluster_id);
    }
    status
}

impl Eviction {
    /// Reads the headers of a peer's gRPC error, and returns why this controller no longer belongs to the cluster, if the peer says
    /// so. `own` is this controller's cluster ID.
    fn from_metadata(refusal: &MetadataMap, own: &str) -> Option<Eviction> {
        let text = |key| refusal.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let cluster_id = text(CLUSTER_HEADER);
        Eviction::from_peer(own, cluster_id, text(REASON_HEADER) == REMOVED)
    }

    /// Returns why this controller must shut down, if a peer's reply shows that it must. Either the peer says that this controller
    /// was removed, or the peer's cluster ID is newer than this controller's (`own`) because `drigs cluster recover` rebuilt the
    /// cluster.
    pub fn from_peer(own: &str, cluster_id: &str, removed: bool) -> Option<Eviction> {
        match lineage::relation(own, cluster_id) {
            Relation::Same => removed.then_some(Eviction::Removed),
            Relation::Newer => Some(Eviction::Superseded(cluster_id.to_owned())),
            Relation::Older | Relation::Rival | Relation::Stranger => None,
        }
    }
}

impl Evictor {
    /// Whether the controller must stop for this reason. A machine agent decides by itself whether a recovered cluster wins.
    pub fn applies(&self, eviction: &Eviction) -> bool {
        !(self.is_managed && matches!(eviction, Eviction::Superseded(_)))
    }

    pub fn check_rejection(&self, refusal: &Status) {
        let own = self.dir.cluster_id().unwrap_or_default();
        if let Some(eviction) = Eviction::from_metadata(refusal.metadata(), &own) {
            self.evict(&eviction);
        }
    }

    /// Shuts this controller down with a fatal error. First saves the reason in the data directory, so that restarts fail too.
    /// Nothing is saved if the reason is only that another process is running with this controller's ID.
    pub fn evict(&self, eviction: &Eviction) {
        if !self.applies(eviction) {
            return;
        }
        let mut message = self.describe(eviction);
        let dismissal = match eviction {
            Eviction::LostEntries { .. } | Eviction::Diverged { .. } => Some(Dismissal::Damaged),
            Eviction::Removed | Eviction::Superseded(_) => Some(Dismissal::Excluded),
            // A duplicate may start again once the other process has stopped.
            Eviction::Duplicate => None,
        };
        if let Some(cause) = dismissal
            && let Err(error) = self.dir.dismiss(&message, cause)
        {
            message += &format!(" (cannot record this in the data directory: {error})");
        }
        match dismissal == Some(Dismissal::Damaged) {
            true => self.alarm.raise_damage(message),
            false => self.alarm.raise(Fatal { exit_code: Fatal::IDENTITY, message }),
        }
    }

    pub fn describe(&self, eviction: &Eviction) -> String {
        let (id, dir) = (self.id, self.dir.path().display());
        let own = self.dir.cluster_id().unwrap_or_default();
        match eviction {
            Eviction::Removed => format!(
                "controller {id} was removed from cluster {own}. \
                 To reuse this machine, move {dir} away, start a controller with a new ID, then run `drigs cluster add`"
            ),
            Eviction::Superseded(newer) => format!(
                "cluster {own} was recovered without controller {id} and now has the ID {newer} (generation {}). The recovered cluster lacks any changes that only this controller stored. \
                 Keep {dir} until you are sure that no data is missing. To reuse this machine, start a controller with an empty directory and a new ID, then run `drigs cluster add`",
                lineage::generation(newer)
            ),
            Eviction::Duplicate => format!(
                "another process is running as controller {id} of cluster {own}: either {dir} or that process's data directory is a copy. \
                 Stop the duplicate, and restart it with an empty directory and a new ID"
            ),
            Eviction::LostEntries { acknowledged, last } => format!(
                "controller {id} had acknowledged entry {acknowledged}, but its log ends at entry {last}: its data directory {dir} is an old copy, or the disk lost data. {REPLACE_HINT}"
            ),
            Eviction::Diverged { entry } => format!(
                "the state of controller {id} differs from the majority after log entry {entry}; keep {dir} for diagnosis. {REPLACE_HINT}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "6f0c7f9e-5a55-4f0e-9f39-7c41f3a1d8aa";

    #[test]
    fn only_the_same_cluster_can_evict() {
        let recovered = lineage::next_generation(OWN, 1);
        let cases = [
            (refuse_removed(2, OWN), OWN, Some(Eviction::Removed)),
            (refuse_removed(2, "another"), OWN, None),
            (refuse_superseded(2, &recovered), OWN, Some(Eviction::Superseded(recovered.clone()))),
            // An earlier generation cannot evict a controller of a later one.
            (refuse_removed(2, OWN), &recovered, None),
        ];
        for (refusal, own, expected) in cases {
            assert_eq!(Eviction::from_metadata(refusal.metadata(), own), expected, "{refusal}");
        }
        assert_eq!(Eviction::from_metadata(&MetadataMap::new(), OWN), None);
    }
}
