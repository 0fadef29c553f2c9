//! Decides which removals of users still apply to a place with users' data: a data directory, or a machine's homes.
//!
//! A removal applies once to each place that was in the cluster before it, whatever id the worker has now.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use drigs_core::model::lineage::{Relation, relation};
use drigs_core::model::{Removal, Timestamp, UserName, WorkerId};

/// What a leader has told the worker.
#[derive(Clone)]
pub struct Notice {
    pub worker: WorkerId,
    /// The cluster's id, and the fingerprints of its CAs, which a restore keeps.
    pub cluster: BTreeSet<String>,
    pub removals: BTreeMap<UserName, Removal>,
}

pub type Times = BTreeMap<UserName, Timestamp>;

/// The record that is stored with the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Each [`Notice::cluster`] whose jobs could use the place.
    pub clusters: BTreeSet<String>,
    /// The removals after which the place can have data of the next person with the name.
    settled: BTreeMap<UserName, BTreeSet<Timestamp>>,
}

impl Ledger {
    /// Settles the removals that do not apply. The worker's data directory has been in the clusters `former`, which the current one
    /// therefore continues, and its worker has finished the removals `done`.
    pub fn follow(&mut self, notice: &Notice, former: &BTreeSet<String>, done: &Times) {
        let is_known =
            |it: &String| self.clusters.iter().any(|own| relation(own, it) != Relation::Stranger);
        let is_new = !notice.cluster.union(former).any(is_known);
        let is_rebuilt = !notice.cluster.is_subset(&self.clusters);
        done.iter().for_each(|(user, at)| self.settle(user, *at));
        for (user, Removal { at, last_worker, .. }) in &notice.removals {
            // A rebuilt cluster can return to an earlier removal of the name.
            let is_superseded = self.settled.get(user).and_then(BTreeSet::last) > Some(at);
            if (is_new && notice.worker > *last_worker) || (is_rebuilt && is_superseded) {
                self.settle(user, *at);
            }
        }
        self.clusters.extend(notice.cluster.iter().cloned());
    }

    pub fn is_due(&self, user: &UserName, at: Timestamp) -> bool {
        !self.settled.get(user).is_some_and(|it| it.contains(&at))
    }

    pub fn settle(&mut self, user: &UserName, at: Timestamp) {
        self.settled.entry(user.clone()).or_default().insert(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether ann's data is deleted. `removal` is its time and its last worker.
    fn deletes(
        ledger: &mut Ledger,
        cluster: &str,
        worker: u64,
        removal: Option<(u64, u64)>,
        done: Option<u64>,
    ) -> bool {
        let ann = || UserName::from("ann");
        let removal = removal.map(|(at, last)| Removal {
            at: Timestamp(at),
            last_worker: WorkerId(last),
            retires_uid: true,
        });
        let notice = Notice {
            worker: WorkerId(worker),
            cluster: cluster.split(' ').map(String::from).collect(),
            removals: removal.iter().map(|it| (ann(), *it)).collect(),
        };
        ledger.follow(
            &notice,
            &BTreeSet::new(),
            &done.iter().map(|at| (ann(), Timestamp(*at))).collect(),
        );
        let due = removal.filter(|it| ledger.is_due(&ann(), it.at));
        due.inspect(|it| ledger.settle(&ann(), it.at)).is_some()
    }

    #[test]
    fn data_is_deleted_exactly_when_its_owner_was_removed() {
        // Every sequence of seven steps, with time going forward and back.
        for (steps, tick) in (0..4_u32.pow(7)).flat_map(|it| [(it, 1), (it, -1)]) {
            let (mut ledger, mut worker, mut cluster, mut now) = (Ledger::default(), 1, 0, 100_u64);
            let (mut removal, mut owner) = (None, None);
            for step in (0..7).map(|it| steps >> (2 * it) & 3) {
                now = now.wrapping_add_signed(tick);
                match step {
                    0 => removal = Some((now, worker)),
                    1 => worker += 1,
                    // Across a rebuild, the times of one name's removals must grow, which the state machine ensures.
                    2 => cluster += tick.max(0),
                    _ => {
                        let found =
                            deletes(&mut ledger, &format!("c{cluster} ca"), worker, removal, None);
                        assert!(
                            owner.replace(removal).is_none_or(|it| found == (it != removal)),
                            "{steps} {tick}"
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn a_place_without_a_ledger_loses_only_what_an_earlier_release_would_delete() {
        for (worker, done, expected) in [
            (2, None, true),
            (2, Some(4), true),
            (2, Some(5), false),
            (2, Some(6), false),
            (3, None, false),
        ] {
            let mut ledger = Ledger::default();
            assert_eq!(deletes(&mut ledger, "c", worker, Some((5, 2)), done), expected);
            assert!(!deletes(&mut ledger, "c", 1, Some((5, 2)), None));
        }
    }

    #[test]
    fn old_removals_of_another_lab_or_of_a_backup_delete_nothing() {
        for (cluster, at) in [("other other-ca", 9), ("restored ca", 1)] {
            let mut ledger = Ledger::default();
            assert!(!deletes(&mut ledger, "c ca", 3, Some((5, 2)), None));
            assert!(!deletes(&mut ledger, cluster, 3, Some((at, 2)), None));
            assert!(deletes(&mut ledger, cluster, 4, Some((3, 3)), None));
        }
    }
}
