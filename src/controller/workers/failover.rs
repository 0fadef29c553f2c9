//! Decision logic for fast failover, which restarts an unreachable worker's tasks on other workers without a long wait.
//!
//! A worker may execute its tasks only while it holds a *run lease*, which controllers renew. If the lease expires, the worker
//! pauses the tasks. Before the leader restarts them elsewhere, it *fences* the worker: every controller that can renew the lease
//! must durably record that it no longer will.
//!
//! This module chooses which controllers may renew each lease, and determines when a lease has certainly expired. See
//! `docs/internals/decisions/0043-fast-failover.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use drigs_core::model::{
    Collect as _, Millis, RenewalReport, Renewers, Timestamp, Worker, WorkerId,
};
use drigs_core::state::Command;

/// What the leader has learned during its term in order to decide when an unreachable worker's tasks can restart elsewhere:
/// - which machine each Raft voter runs on;
/// - each worker's latest report;
/// - which controllers have stopped renewing a worker's [run lease](drigs_core::model::RunLease).
#[derive(Clone, Debug, Default)]
pub struct Observations {
    voters: BTreeMap<u64, Voter>,
    /// Rarely changed, and therefore shared between copies.
    workers: Arc<BTreeMap<WorkerId, RenewalReport>>,
    /// Which controllers have confirmed that they no longer renew a worker's [run lease](drigs_core::model::RunLease).
    ///
    /// The key is (worker, controller ID). The value is the lease version that the controller stopped renewing, and the latest time
    /// at which it may have renewed the lease.
    fences: BTreeMap<(WorkerId, u64), (u64, Timestamp)>,
}

/// What the leader knows about one voter.
#[derive(Clone, Debug, Default)]
struct Voter {
    /// The boot id of the voter's machine, or `None` if the voter has not answered this leader.
    machine: Option<String>,
    /// The time of the first failed request since the voter's last answer.
    failing_since: Option<Timestamp>,
    /// Whether the voter is left out of the renewers until it answers again.
    is_down: bool,
}

/// One controller's record of when it last renewed each worker's [run lease](drigs_core::model::RunLease), and of which leases it
/// refuses to renew.
#[derive(Clone, Debug)]
pub struct Renewals {
    fences: Fences,
    renewed_at: BTreeMap<Uuid, Timestamp>,
    /// The time since which this controller has recorded all its renewals of workers' leases. If a worker has no record, the
    /// controller makes the safe assumption that it last renewed that worker's lease at this time.
    known_since: Timestamp,
}

/// The workers' [run leases](drigs_core::model::RunLease) that this controller refuses to renew. Leases have version numbers; for
/// each worker, all versions up to the stored one are refused. A refusal must be saved to disk before the controller confirms it to
/// the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fences {
    /// Lease versions up to this number are refused for all workers. When the per-worker map grows too large, this number is raised
    /// so that the oldest entries can be dropped.
    floor: u64,
    versions: BTreeMap<Uuid, u64>,
}

/// Maximum number of workers for which a controller tracks lease renewals and refusals individually.
const MAX_WORKERS: usize = 10_000;
/// Time for which a voter's requests must fail before it counts as down. Every change of the renewers writes to the log and to
/// each worker's disk, so one slow answer should not cause it.
const DOWN_AFTER: Millis = Millis::from_secs(3);

impl Observations {
    pub fn set_voters(&mut self, voters: &BTreeSet<u64>) {
        self.voters =
            voters.iter().map(|id| (*id, self.voters.remove(id).unwrap_or_default())).into_map();
    }

    /// Records the boot id of the machine on which `voter` runs.
    pub fn record_machine(&mut self, voter: u64, machine: String) {
        let answered = Voter { machine: Some(machine), ..Voter::default() };
        self.voters.entry(voter).and_modify(|known| *known = answered);
    }

    /// Records that `voter` did not answer a request. If it has never answered this leader, it counts as down at once, so that
    /// frequent changes of leader cannot keep it among the renewers.
    pub fn record_failure(&mut self, voter: u64, now: Timestamp) {
        let Some(voter) = self.voters.get_mut(&voter) else { return };
        let since = *voter.failing_since.get_or_insert(now);
        voter.is_down = voter.machine.is_none() || now.since(since) >= DOWN_AFTER;
    }

    /// Whether `controller` is known to be no voter any more.
    pub(crate) fn is_removed(&self, controller: u64) -> bool {
        !self.voters.is_empty() && !self.voters.contains_key(&controller)
    }

    pub fn record_report(&mut self, worker: WorkerId, report: Option<RenewalReport>) {
        if self.workers.get(&worker) == report.as_ref() {
            return;
        }
        let workers = Arc::make_mut(&mut self.workers);
        match report {
            Some(report) => workers.insert(worker, report),
            None => workers.remove(&worker),
        };
    }

    /// Records a controller's confirmation that it has permanently stopped renewing one version of a worker's
    /// [run lease](drigs_core::model::RunLease). `renewed` is the latest time at which it may have renewed that lease.
    pub fn record_fence(
        &mut self,
        worker: WorkerId,
        controller: u64,
        version: u64,
        renewed: Timestamp,
    ) {
        self.fences.insert((worker, controller), (version, renewed));
    }

    /// Returns the latest time at which `controller` may have renewed the worker's run lease, or `None` if it may still renew it.
    pub fn fenced_at(&self, worker: WorkerId, controller: u64, version: u64) -> Option<Timestamp> {
        let (fenced, renewed) = self.fences.get(&(worker, controller))?;
        (*fenced >= version).then_some(*renewed)
    }

    /// Returns the latest time at which any controller may have renewed the worker's run lease, or `None` if one still may.
    pub fn last_renewal(&self, worker: WorkerId, renewers: &Renewers) -> Option<Timestamp> {
        renewers.all().try_fold(Timestamp(0), |latest, controller| {
            Some(latest.max(self.fenced_at(worker, controller, renewers.version)?))
        })
    }

    /// Returns the command that updates which controllers may renew a connected worker's run lease, to match the current Raft
    /// voters. Returns `None` if no change is needed.
    pub fn renewers_command(&self, id: WorkerId, worker: &Worker) -> Option<Command> {
        let report = self.workers.get(&id).filter(|_| !self.voters.is_empty())?;
        let current = &worker.renewers;
        let controllers = self.renewers_for(&report.machine, current);
        let can_drop_former = !current.former.is_empty() && report.version == current.version;
        let confirmed = report.version;
        (can_drop_former || controllers != current.controllers).then_some(Command::SetRenewers {
            worker: id,
            controllers,
            confirmed,
        })
    }

    /// Chooses which Raft voters may renew the [run lease](drigs_core::model::RunLease) of a worker on the given machine.
    ///
    /// Normally these are the voters on other machines. Before the worker's tasks can restart elsewhere, every chosen voter must
    /// confirm that it has stopped renewing, and a voter that died with the worker's machine could not. If at least half of the
    /// voters run on that machine, all voters are chosen, because the cluster cannot survive its loss anyway.
    ///
    /// A voter that is down could not confirm either, so it is left out until it answers.
    fn renewers_for(&self, machine: &str, current: &Renewers) -> BTreeSet<u64> {
        let local = self.voters.values().filter(|it| it.machine.as_deref() == Some(machine));
        let needs_all = 2 * local.count() >= self.voters.len();
        let renews = |(id, voter): &(&u64, &Voter)| match &voter.machine {
            _ if voter.is_down => false,
            Some(known) => needs_all || known != machine,
            None => current.version == 0 || current.controllers.contains(id),
        };
        self.voters.iter().filter(renews).map(|(id, _)| *id).into_set()
    }
}

impl Renewals {
    /// Creates an empty record of lease renewals for a controller that starts at `now`. `fences` lists the leases that it refused
    /// to renew before it restarted.
    pub fn new(fences: Fences, now: Timestamp) -> Self {
        Renewals { fences, renewed_at: BTreeMap::new(), known_since: now }
    }

    /// Renews the run lease of `worker`. Returns false instead if the leader has told this controller to stop renewing that version
    /// of the lease.
    pub fn renew(&mut self, worker: Uuid, version: u64, now: Timestamp) -> bool {
        if version <= self.fences.of(worker) {
            return false;
        }
        if self.renewed_at.len() >= MAX_WORKERS {
            (self.renewed_at, self.known_since) = (BTreeMap::new(), now);
        }
        self.renewed_at.insert(worker, now);
        true
    }

    /// Stops renewing a worker's [run lease](drigs_core::model::RunLease), for all lease versions up to `version`. Returns the time
    /// since this controller may last have renewed it.
    pub fn fence(&mut self, worker: Uuid, version: u64, now: Timestamp) -> Millis {
        self.fences.add(worker, version);
        now.since(self.renewed_at.get(&worker).copied().unwrap_or(self.known_since))
    }

    pub fn fences(&self) -> &Fences {
        &self.fences
    }
}

impl Fences {
    /// Returns a value that makes this controller refuse to renew any worker's [run lease](drigs_core::model::RunLease). This is
    /// the safe fallback when the controller cannot read the file that says which leases it has promised not to renew.
    pub fn refuse_all() -> Fences {
        Fences { floor: u64::MAX, versions: BTreeMap::new() }
    }

    fn of(&self, worker: Uuid) -> u64 {
        self.versions.get(&worker).copied().unwrap_or(0).max(self.floor)
    }

    fn add(&mut self, worker: Uuid, version: u64) {
        if version > self.of(worker) {
            self.versions.insert(worker, version);
        }
        if self.versions.len() > MAX_WORKERS {
            self.floor = self.versions.values().copied().min().unwrap_or(self.floor);
            self.versions.retain(|_, version| *version > self.floor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the renewers of a worker on machine `a`, given the machine of each voter. `?` is a voter that has not answered.
    fn renewers(machines: &str, current: &[u64]) -> Vec<u64> {
        let mut seen = Observations::default();
        seen.set_voters(&(1..=machines.len() as u64).collect());
        for (id, machine) in (1..).zip(machines.chars()).filter(|it| it.1 != '?') {
            seen.record_machine(id, machine.to_string());
        }
        let (version, controllers) = (current.len() as u64, current.iter().copied().collect());
        let current = Renewers { version, controllers, ..Renewers::default() };
        seen.renewers_for("a", &current).into_iter().collect()
    }

    #[test]
    fn voters_on_the_workers_machine_do_not_renew_unless_the_quorum_needs_them() {
        assert_eq!(renewers("bcd", &[]), [1, 2, 3]);
        assert_eq!(renewers("abc", &[1, 2, 3]), [2, 3]);
        assert_eq!(renewers("aab", &[]), [1, 2, 3]);
        assert_eq!(renewers("a", &[]), [1]);
        assert_eq!(renewers("aabcd", &[]), [3, 4, 5]);
    }

    #[test]
    fn a_voter_that_has_not_answered_keeps_its_role() {
        assert_eq!(renewers("?bc", &[2, 3]), [2, 3]);
        assert_eq!(renewers("?bc", &[1, 2, 3]), [1, 2, 3]);
        assert_eq!(renewers("?bc", &[]), [1, 2, 3]);
    }

    #[test]
    fn a_voter_does_not_renew_while_it_is_down() {
        let current = Renewers { version: 1, controllers: [1, 2, 3].into(), ..Renewers::default() };
        let renewers = |seen: &Observations| Vec::from_iter(seen.renewers_for("a", &current));
        let mut seen = Observations::default();
        seen.set_voters(&[1, 2, 3].into());
        seen.record_machine(1, "b".into());
        seen.record_machine(2, "c".into());
        [2, 3].into_iter().for_each(|voter| seen.record_failure(voter, Timestamp(0)));
        assert_eq!(renewers(&seen), [1, 2], "3 has never answered");
        seen.record_failure(2, Timestamp(0) + DOWN_AFTER);
        assert_eq!(renewers(&seen), [1]);
        seen.record_machine(2, "c".into());
        seen.record_machine(3, "d".into());
        assert_eq!(renewers(&seen), [1, 2, 3]);
    }

    #[test]
    fn a_fence_refuses_its_version_and_reports_the_last_renewal() {
        let (worker, other) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let mut renewals = Renewals::new(Fences::default(), Timestamp(100));
        assert!(renewals.renew(worker, 4, Timestamp(130)));
        assert_eq!(renewals.fence(worker, 5, Timestamp(200)), Millis(70));
        assert_eq!(renewals.fence(other, 6, Timestamp(200)), Millis(100), "since the start");
        let mut restarted = Renewals::new(renewals.fences().clone(), Timestamp(300));
        let renewed = [4, 5, 6].map(|version| restarted.renew(worker, version, Timestamp(300)));
        assert_eq!(renewed, [false, false, true]);
    }

    #[test]
    fn fences_beyond_the_limit_still_refuse() {
        let mut renewals = Renewals::new(Fences::default(), Timestamp(0));
        let last = MAX_WORKERS as u64 + 5;
        for version in 1..=last {
            renewals.fence(Uuid::from_u128(version.into()), version, Timestamp(0));
        }
        assert_eq!(renewals.fences().versions.len(), MAX_WORKERS);
        assert!((1..=last).all(|it| !renewals.renew(Uuid::from_u128(it.into()), it, Timestamp(0))));
    }
}
