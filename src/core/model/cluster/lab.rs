//! What the state records about a *lab*: the machines that share the keys of one `drigs init`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{Problem, Timestamp};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lab {
    pub program: Option<LabProgram>,
    pub lineage: Option<Lineage>,
    /// The [keys](Problem::key) of the current problems that the admins were alerted to.
    pub alerted: BTreeSet<String>,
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

/// A lineage as it is now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contender {
    pub lineage: Lineage,
    /// Whether it has had a leader for longer than a restarted majority needs to find a newer lineage.
    pub is_working: bool,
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
}

impl Lineage {
    pub fn is_newer_than(&self, other: &Lineage) -> bool {
        (self.rebuilt_at, self.rebuilds, &self.cluster_id)
            > (other.rebuilt_at, other.rebuilds, &other.cluster_id)
    }
}

impl Contender {
    /// Whether this lineage goes on when it meets another: a working one wins over a newer one that nobody confirmed, and otherwise the
    /// newer wins.
    pub fn wins_over(&self, other: &Contender) -> bool {
        match self.lineage.is_newer_than(&other.lineage) {
            true => !(self.lineage.is_unconfirmed && other.is_working),
            false => other.lineage.is_unconfirmed && self.is_working,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(cluster_id: &str) -> impl Iterator<Item = Contender> {
        (0..16_u64).map(move |bits| Contender {
            lineage: Lineage {
                cluster_id: cluster_id.to_owned(),
                rebuilt_at: Timestamp(bits & 1),
                rebuilds: bits >> 1 & 1,
                is_unconfirmed: bits & 4 != 0,
            },
            is_working: bits & 8 != 0,
        })
    }

    #[test]
    fn exactly_one_of_two_lineages_goes_on() {
        for (a, b) in all("a").flat_map(|a| all("b").map(move |b| (a.clone(), b))) {
            assert_ne!(a.wins_over(&b), b.wins_over(&a), "{a:?} and {b:?}");
        }
    }

    #[test]
    fn only_a_working_lineage_resists_a_newer_one_and_only_if_that_is_unconfirmed() {
        for (is_working, is_unconfirmed, resists) in
            [(true, true, true), (true, false, false), (false, true, false), (false, false, false)]
        {
            let old = Contender { lineage: Lineage::default(), is_working };
            let lineage =
                Lineage { rebuilt_at: Timestamp(1), is_unconfirmed, ..Lineage::default() };
            assert_eq!(old.wins_over(&Contender { lineage, is_working: true }), resists);
        }
    }
}
