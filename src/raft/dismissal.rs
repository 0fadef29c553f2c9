//! Evicts a controller that must no longer participate: it records the reason for later starts, prints it and exits.
//!
//! A controller learns of its eviction from peers, which reject its requests with a reason. It also probes them at startup and
//! periodically.

use std::sync::Arc;

use tonic::{Status, metadata::MetadataMap};

use crate::model::lineage::{self, Relation};
use crate::raft::{Fatal, NodeId, watchdog::Alarm};
use crate::store::DataDir;

/// The reason why a controller must stop participating in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Removed,
    /// The cluster was recovered without this controller, and now has the given ID.
    LeftBehind(String),
    /// Another process is running with this controller's ID.
    Twin,
    /// This controller's log lacks entries that it acknowledged to the leader.
    Forgot {
        acknowledged: u64,
        last: u64,
    },
    /// This controller's state differs from the majority's after the given log entry.
    Diverged {
        entry: u64,
    },
}

/// Stops this controller when it must no longer participate in the cluster.
#[derive(Clone)]
pub struct Dismissal {
    pub id: NodeId,
    pub dir: Arc<DataDir>,
    pub alarm: Alarm,
}

const SUCCESSOR: &str = "This controller must not vote again: start a controller with an empty directory and a new ID, then run `drigs cluster replace`";
const VERDICT: &str = "drigs-verdict";
const JUDGE: &str = "drigs-judge";
const REMOVED: &str = "removed";
const LEFT_BEHIND: &str = "left-behind";

/// Returns the gRPC error for a request from a controller that was removed from `cluster_id`.
pub fn refuse_removed(sender: NodeId, judge: &str) -> Status {
    refusal(REMOVED, judge, &format!("controller {sender} was removed"))
}

/// Returns the gRPC error for a request from a controller of a generation before the last recovery.
pub fn refuse_left_behind(sender: NodeId, judge: &str) -> Status {
    let why = format!(
        "the cluster was recovered without controller {sender}, which belongs to an earlier generation"
    );
    refusal(LEFT_BEHIND, judge, &why)
}

fn refusal(word: &'static str, judge: &str, why: &str) -> Status {
    let mut status = Status::failed_precondition(format!("cluster {judge}: {why}"));
    status.metadata_mut().insert(VERDICT, tonic::metadata::MetadataValue::from_static(word));
    // An ID that is not a valid header value could not match any cluster, so it is omitted.
    if let Ok(judge) = judge.parse() {
        status.metadata_mut().insert(JUDGE, judge);
    }
    status
}

impl Verdict {
    /// Returns the eviction, if any, that a peer's rejection implies for a controller of cluster `own`.
    fn of(refusal: &MetadataMap, own: &str) -> Option<Verdict> {
        let text = |key| refusal.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let judge = text(JUDGE);
        Verdict::by(own, judge, text(VERDICT) == REMOVED)
    }

    /// Returns the eviction, if any, implied by a peer's cluster ID and by whether the peer considers this controller removed.
    pub fn by(own: &str, judge: &str, removed: bool) -> Option<Verdict> {
        match lineage::relation(own, judge) {
            Relation::Same => removed.then_some(Verdict::Removed),
            Relation::Newer => Some(Verdict::LeftBehind(judge.to_owned())),
            Relation::Older | Relation::Rival | Relation::Stranger => None,
        }
    }
}

impl Dismissal {
    pub fn heed(&self, refusal: &Status) {
        let own = self.dir.cluster_id().unwrap_or_default();
        if let Some(verdict) = Verdict::of(refusal.metadata(), &own) {
            self.carry_out(&verdict);
        }
    }

    /// Durably records the eviction and exits the process.
    pub fn carry_out(&self, verdict: &Verdict) {
        let mut message = self.describe(verdict);
        // A duplicate may start again once the other process has stopped.
        if *verdict != Verdict::Twin
            && let Err(error) = self.dir.dismiss(&message)
        {
            message += &format!(" (cannot record this in the data directory: {error})");
        }
        self.alarm.raise(Fatal { exit_code: Fatal::IDENTITY, message });
    }

    pub fn describe(&self, verdict: &Verdict) -> String {
        let (id, dir) = (self.id, self.dir.path().display());
        let own = self.dir.cluster_id().unwrap_or_default();
        match verdict {
            Verdict::Removed => format!(
                "controller {id} was removed from cluster {own}. \
                 To reuse this machine, move {dir} away, start a controller with a new ID, then run `drigs cluster add`"
            ),
            Verdict::LeftBehind(newer) => format!(
                "cluster {own} was recovered without controller {id}, as {newer} (generation {}): changes that only this controller has are not in the recovered cluster. \
                 Keep {dir} until you are sure that no data is missing. To reuse this machine, start a controller with an empty directory and a new ID, then run `drigs cluster add`",
                lineage::generation(newer)
            ),
            Verdict::Twin => format!(
                "another process is running as controller {id} of cluster {own}: either {dir} or that process's data directory is a copy. \
                 Stop the duplicate, and restart it with an empty directory and a new ID"
            ),
            Verdict::Forgot { acknowledged, last } => format!(
                "controller {id} had acknowledged entry {acknowledged}, but its log ends at {last}: {dir} is an old copy, or the disk lost data. {SUCCESSOR}"
            ),
            Verdict::Diverged { entry } => format!(
                "the state of controller {id} differs from the majority after log entry {entry}; keep {dir} for diagnosis. {SUCCESSOR}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "6f0c7f9e-5a55-4f0e-9f39-7c41f3a1d8aa";

    #[test]
    fn only_the_own_cluster_dismisses() {
        let recovered = lineage::next_generation(OWN, 1);
        let cases = [
            (refuse_removed(2, OWN), OWN, Some(Verdict::Removed)),
            (refuse_removed(2, "another"), OWN, None),
            (refuse_left_behind(2, &recovered), OWN, Some(Verdict::LeftBehind(recovered.clone()))),
            // An earlier generation cannot evict a controller of a later one.
            (refuse_removed(2, OWN), &recovered, None),
        ];
        for (refusal, own, expected) in cases {
            assert_eq!(Verdict::of(refusal.metadata(), own), expected, "{refusal}");
        }
        assert_eq!(Verdict::of(&MetadataMap::new(), OWN), None);
    }
}
