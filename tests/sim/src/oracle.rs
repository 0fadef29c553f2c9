//! Checks the invariants of a run from outside the controllers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use drigs_controller::raft::{NodeId, Raft};
use drigs_core::model::{JobId, Timestamp};

use crate::journal::Journal;
use crate::node::EPOCH_MS;

/// The invariant checker. Clones share their state.
#[derive(Clone)]
pub struct Oracle {
    known: Arc<Mutex<Observations>>,
    journal: Journal,
}

#[derive(Default)]
struct Observations {
    /// The time at which each submission was first sent, by job name.
    sent: BTreeMap<String, u64>,
    /// Names of submissions that count as acknowledged although their job id is unknown.
    promised: BTreeSet<String>,
    acknowledged: BTreeMap<String, JobId>,
    cancelled: BTreeSet<JobId>,
    /// The highest job id that any client has seen.
    newest: u64,
    leaders: BTreeMap<u64, NodeId>,
    hashes: BTreeMap<u64, (NodeId, String)>,
    last_checked: BTreeMap<NodeId, u64>,
    /// The feature levels above 1 that the cluster has reached.
    levels: BTreeSet<u32>,
    /// The first replica checked at the end, and its member list as `(id, is_voter)`.
    members: Option<(NodeId, Vec<(NodeId, bool)>)>,
}

impl Oracle {
    pub fn new(journal: Journal) -> Oracle {
        Oracle { known: Arc::default(), journal }
    }

    pub fn sent(&self, name: &str) {
        self.lock().sent.insert(name.to_owned(), self.journal.time());
    }

    pub fn promised(&self, name: &str) {
        self.lock().promised.insert(name.to_owned());
    }

    pub fn acknowledged(&self, name: &str, job: JobId) {
        let mut known = self.lock();
        let before = known.acknowledged.insert(name.to_owned(), job);
        known.newest = known.newest.max(job.0);
        drop(known);
        if let Some(before) = before.filter(|before| *before != job) {
            self.journal
                .report_violation(format!("{name} was acknowledged as {before} and as {job}"));
        }
    }

    pub fn cancelled(&self, job: JobId) {
        self.lock().cancelled.insert(job);
    }

    /// Returns the highest job id that a linearizable read starting now must include.
    pub fn newest(&self) -> u64 {
        self.lock().newest
    }

    /// Checks a linearizable read that returned job `shown` and started when job `newest` was already known.
    pub fn check_read(&self, newest: u64, shown: u64) {
        if shown < newest {
            self.journal.report_violation(format!(
                "stale read: the newest job was {shown}, but job {newest} was already known"
            ));
        }
        let mut known = self.lock();
        known.newest = known.newest.max(shown);
    }

    pub fn acknowledged_jobs(&self) -> Vec<JobId> {
        self.lock().acknowledged.values().copied().collect()
    }

    /// Checks a replica between steps: one leader per term, and equal state hashes at equal log indexes.
    pub fn check_replica(&self, id: NodeId, raft: &Raft) {
        let (leads, term) = {
            let now = raft.leadership();
            let now = now.borrow();
            (now.is_me, now.term)
        };
        if leads {
            let leader = *self.lock().leaders.entry(term).or_insert_with(|| {
                self.journal.trace(format!("{id} leads in term {term}"));
                self.journal.count("leader");
                id
            });
            if leader != id {
                self.journal
                    .report_violation(format!("{leader} and {id} both lead in term {term}"));
            }
        }
        let applied = *raft.applied().borrow();
        if self.lock().last_checked.insert(id, applied) == Some(applied) || applied == 0 {
            return;
        }
        self.compare_hash(id, raft);
    }

    /// Checks that the cluster's feature level does not exceed the level that this controller supports.
    pub fn check_feature_level(&self, id: NodeId, supported: u32, raft: &Raft) {
        let level = raft.read(|state| state.counters.feature_level);
        if level > supported {
            self.journal.report_violation(format!(
                "{id} supports feature level {supported}, but is at level {level}"
            ));
        }
        if level > 1 && self.lock().levels.insert(level) {
            self.journal.count("feature level raised");
        }
    }

    fn compare_hash(&self, id: NodeId, raft: &Raft) {
        let status = raft.status();
        let Some(index) = status.applied else { return };
        self.journal.trace(format!("{id} applied {index} {}", &status.state_hash[..8]));
        let known = self.lock().hashes.get(&index).cloned();
        match known {
            Some((other, hash)) if hash != status.state_hash => {
                self.journal.report_violation(format!(
                    "{other} and {id} have different state hashes at entry {index}"
                ));
            }
            Some(_) => {}
            None => {
                self.lock().hashes.insert(index, (id, status.state_hash));
            }
        }
    }

    /// Checks a replica's jobs and members after all replicas have converged.
    pub fn check_final_state(&self, id: NodeId, raft: &Raft) {
        let known = self.lock();
        let mut violations = Vec::new();
        raft.read(|state| {
            let mut names: BTreeMap<&str, JobId> = BTreeMap::new();
            for (job, row) in state.jobs.iter() {
                let name = row.spec.name.as_str();
                match known.sent.get(name) {
                    None => {
                        violations.push(format!("{id} has {job}, `{name}`, which nobody submitted"))
                    }
                    Some(sent) if row.submitted_at < earliest(*sent) => {
                        let early = (EPOCH_MS + sent / 1000) - row.submitted_at.0;
                        violations.push(format!(
                            "{id} has `{name}` as submitted {early} ms before it was sent"
                        ));
                    }
                    Some(_) => {}
                }
                if let Some(other) = names.insert(name, *job) {
                    violations.push(format!("{id} has `{name}` twice: {other} and {job}"));
                }
            }
            for (name, job) in &known.acknowledged {
                if names.get(name.as_str()) != Some(job) {
                    let found = names.get(name.as_str());
                    violations
                        .push(format!("{id} lost `{name}`, acknowledged as {job}: {found:?}"));
                }
            }
            for name in &known.promised {
                if !names.contains_key(name.as_str()) {
                    violations.push(format!("{id} lost `{name}`, which was acknowledged"));
                }
            }
            for job in &known.cancelled {
                if state.jobs.get(job).is_some_and(|row| !row.is_finished()) {
                    violations.push(format!("{id} does not know that {job} was cancelled"));
                }
            }
        });
        drop(known);
        let members: Vec<(NodeId, bool)> =
            raft.status().members.iter().map(|member| (member.id, member.voter)).collect();
        let mut known = self.lock();
        let (other, expected) = known.members.get_or_insert((id, members.clone())).clone();
        drop(known);
        if expected != members {
            violations
                .push(format!("{other} has the members {expected:?}, and {id} has {members:?}"));
        }
        for violation in violations {
            self.journal.report_violation(violation);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the earliest valid timestamp for a request sent at simulated microsecond `sent`. No clock starts behind, and the
/// slowest loses 1.5%.
fn earliest(sent: u64) -> Timestamp {
    Timestamp((EPOCH_MS + sent / 1000 * 98 / 100).saturating_sub(50))
}
