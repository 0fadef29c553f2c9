//! Checks the invariants of a run from outside the controllers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use drigs::{
    model::{JobId, Timestamp},
    raft::{NodeId, Raft},
};

use crate::journal::Journal;
use crate::node::EPOCH_MS;

/// The invariant checker. Clones share their state.
#[derive(Clone)]
pub struct Oracle {
    known: Arc<Mutex<Known>>,
    journal: Journal,
}

#[derive(Default)]
struct Known {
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
    looked_at: BTreeMap<NodeId, u64>,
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
            self.journal.violate(format!("{name} was acknowledged as {before} and as {job}"));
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
    pub fn has_read(&self, newest: u64, shown: u64) {
        if shown < newest {
            self.journal.violate(format!(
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
    pub fn look(&self, id: NodeId, raft: &Raft) {
        let (leads, term) = {
            let now = raft.leadership();
            let now = now.borrow();
            (now.is_me, now.term)
        };
        if leads {
            let leader = *self.lock().leaders.entry(term).or_insert_with(|| {
                self.journal.note(format!("{id} leads in term {term}"));
                self.journal.met("leader");
                id
            });
            if leader != id {
                self.journal.violate(format!("{leader} and {id} both lead in term {term}"));
            }
        }
        let applied = *raft.applied().borrow();
        if self.lock().looked_at.insert(id, applied) == Some(applied) || applied == 0 {
            return;
        }
        self.compare(id, raft);
    }

    /// Checks that the cluster's feature level does not exceed the level that this controller supports.
    pub fn look_at_the_level(&self, id: NodeId, understands: u32, raft: &Raft) {
        let level = raft.read(|state| state.counters.feature_level);
        if level > understands {
            self.journal.violate(format!(
                "{id} supports feature level {understands}, but is at level {level}"
            ));
        }
        if level > 1 && self.lock().levels.insert(level) {
            self.journal.met("feature level raised");
        }
    }

    fn compare(&self, id: NodeId, raft: &Raft) {
        let status = raft.status();
        let Some(index) = status.applied else { return };
        self.journal.note(format!("{id} applied {index} {}", &status.state_hash[..8]));
        let known = self.lock().hashes.get(&index).cloned();
        match known {
            Some((other, hash)) if hash != status.state_hash => {
                self.journal.violate(format!(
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
    pub fn look_at_the_end(&self, id: NodeId, raft: &Raft) {
        let known = self.lock();
        let mut faults = Vec::new();
        raft.read(|state| {
            let mut names: BTreeMap<&str, JobId> = BTreeMap::new();
            for (job, row) in state.jobs.iter() {
                let name = row.spec.name.as_str();
                match known.sent.get(name) {
                    None => {
                        faults.push(format!("{id} has {job}, `{name}`, which nobody submitted"))
                    }
                    Some(sent) if row.submitted_at < earliest(*sent) => {
                        faults.push(format!("{id} has `{name}` as submitted before it was sent"));
                    }
                    Some(_) => {}
                }
                if let Some(other) = names.insert(name, *job) {
                    faults.push(format!("{id} has `{name}` twice: {other} and {job}"));
                }
            }
            for (name, job) in &known.acknowledged {
                if names.get(name.as_str()) != Some(job) {
                    let found = names.get(name.as_str());
                    faults.push(format!("{id} lost `{name}`, acknowledged as {job}: {found:?}"));
                }
            }
            for name in &known.promised {
                if !names.contains_key(name.as_str()) {
                    faults.push(format!("{id} lost `{name}`, which was acknowledged"));
                }
            }
            for job in &known.cancelled {
                if state.jobs.get(job).is_some_and(|row| !row.is_finished()) {
                    faults.push(format!("{id} does not know that {job} was cancelled"));
                }
            }
        });
        drop(known);
        let members: Vec<(NodeId, bool)> =
            raft.status().members.iter().map(|member| (member.id, member.voter)).collect();
        let mut known = self.lock();
        let (other, theirs) = known.members.get_or_insert((id, members.clone())).clone();
        drop(known);
        if theirs != members {
            faults.push(format!("{other} has the members {theirs:?}, and {id} has {members:?}"));
        }
        for fault in faults {
            self.journal.violate(fault);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the earliest valid timestamp for a request sent at simulated microsecond `sent`. No clock starts behind, and the
/// slowest loses 1.5%.
fn earliest(sent: u64) -> Timestamp {
    Timestamp((EPOCH_MS + sent / 1000 * 98 / 100).saturating_sub(50))
}
