//! What the state records about a *lab*: the machines that share the keys of one `drigs init`.

pub mod contest;
pub mod revocations;
mod work;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::{
    revocations::Revocations,
    work::{Counts, Work},
};
use crate::model::{Problem, Timestamp, UserName, is_default};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lab {
    pub program: Option<LabProgram>,
    pub lineage: Option<Lineage>,
    /// The [keys](Problem::key) of the current problems that the admins were alerted to.
    pub alerted: BTreeSet<String>,
    /// The number of users' writes since the last rebuild. `work` has those of the ancestors.
    #[serde(default, skip_serializing_if = "is_default")]
    pub writes: u64,
    /// See [`Work::automatic`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub automatic: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub work: Work,
    /// See [`Contender::replaces`](contest::Contender::replaces).
    #[serde(default, skip_serializing_if = "is_default")]
    pub replaces: Counts,
    #[serde(default, skip_serializing_if = "is_default")]
    pub revocations: Revocations,
    /// The users that another lineage has removed, and whose data is still here.
    #[serde(default, skip_serializing_if = "is_default")]
    pub returned_users: BTreeSet<UserName>,
}

/// The program of the last upgrade that all voters committed. Each machine gets it once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabProgram {
    pub hash: String,
    pub version: String,
    pub architecture: String,
    /// Differs between two upgrades to the same program.
    pub since: Timestamp,
}

/// The lasting part of a machine's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRecord {
    pub name: String,
    /// `None` unless the machine may run a controller.
    pub address: Option<String>,
    pub version: String,
    pub architecture: String,
    pub program: String,
    /// The `since` of the last [`LabProgram`] that the machine has had.
    pub upgraded_to: Option<Timestamp>,
    pub backup_at: Option<Timestamp>,
}

/// One of the clusters that a lab has had. Each recovery and each restore begins a new lineage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub cluster_id: String,
    /// When `drigs init` last rebuilt the cluster, and later than for every lineage that it knew. Zero if it never has.
    pub rebuilt_at: Timestamp,
    /// The number of rebuilds among its ancestors, which also counts those made by hand.
    pub rebuilds: u64,
    /// Nobody has confirmed the loss that the last rebuild may have caused.
    pub is_unconfirmed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LabChange {
    /// Stores a machine's record, or deletes it.
    PutMachine {
        machine: Uuid,
        record: Option<MachineRecord>,
    },
    SetProgram(LabProgram),
    SetLineage(Lineage),
    /// Replaces the current problems, and alerts the admins to the new ones.
    SetProblems {
        problems: Vec<Problem>,
    },
    /// Adds to [`Work::earlier`] and to [`Lab::replaces`].
    Supersede {
        earlier: Counts,
        replaces: Counts,
    },
    /// Records that the times in [`Work`] may come from a wrong clock.
    DistrustTimes,
    /// Repeats the revocations of other lineages.
    Revoke(Revocations),
}

impl Lab {
    /// Counts a write, with its time if a person requested it.
    pub fn count_write(&mut self, requested_at: Option<Timestamp>) {
        self.writes += 1;
        self.automatic += 1;
        if let Some(at) = requested_at {
            self.automatic = 0;
            self.work.date(at);
        }
    }

    /// Returns the work of this cluster and its ancestors.
    pub fn work(&self, cluster_id: &str) -> Work {
        let mut work = self.work.clone();
        // The first counted lineage may have writes from before the counting began.
        let uncounted = u64::from(work.writes.is_empty());
        work.writes.insert(cluster_id.to_owned(), self.writes + uncounted);
        if self.automatic > 0 {
            work.automatic.insert(cluster_id.to_owned(), self.automatic);
        }
        work
    }
}

impl Lineage {
    pub fn is_newer_than(&self, other: &Lineage) -> bool {
        (self.rebuilt_at, self.rebuilds, &self.cluster_id)
            > (other.rebuilt_at, other.rebuilds, &other.cluster_id)
    }
}
