//! Worker leases. Only the current leader holds them, timed by its own clock. Nothing is replicated but the
//! [`Silence`] of workers without contact.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use uuid::Uuid;

use super::readings::Readings;
use crate::leadership::traffic::Traffic;
use crate::workers::failover::Observations;
use drigs_core::model::{Collect as _, LostAfter, Millis, Silence, Timestamp, Worker, WorkerId};
use drigs_core::scheduler::Countdown;
use drigs_core::state::{Command, State};

/// A worker's lease: how long the leader waits for a heartbeat before it considers the worker unreachable.
///
/// Two other timeouts derive from it. A leader that has lost its quorum may keep acting for a quarter of the lease. A worker that
/// has lost contact with the leader keeps its jobs running for at least half of the lease.
///
/// Together these are shorter than the lease. That leaves time for a task to stop on the old worker before a new leader restarts it
/// on another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub length: Millis,
}

/// The worker leases that a leader grants during one term.
#[derive(Clone, Debug)]
pub struct Leases {
    pub failover: Observations,
    pub readings: Readings,
    pub(crate) traffic: Traffic,
    lease: Lease,
    leading_since: Timestamp,
    last_quorum_ack: Timestamp,
    last_report: BTreeMap<WorkerId, Timestamp>,
    /// The time of each worker's first report after its lease had expired.
    returned_at: BTreeMap<WorkerId, Timestamp>,
    inherited: Arc<BTreeMap<WorkerId, Inherited>>,
    /// Workers that disconnected and have not reported since.
    disconnected: BTreeSet<WorkerId>,
    /// Workers that are still registering. The leader must not mark them unreachable: the cluster state already shows them as
    /// connected, but their heartbeat timeout (lease) has not been started yet.
    joining: BTreeSet<Uuid>,
}

/// A worker's [`Connection`](drigs_core::model::Connection) at the start of a term.
#[derive(Clone, Copy, Debug)]
struct Inherited {
    number: u64,
    /// The start of the term, less the [`Silence`] that earlier leaders recorded.
    silent_since: Timestamp,
}

/// The shortest time between two records of one worker's [`Silence`].
const MIN_RECORD_INTERVAL: Millis = Millis::from_secs(1);
/// A longer [`Silence`] is recorded less often: a change of leader loses at most 1/32 of the time that this leader has counted.
const RECORD_PRECISION: u64 = 32;
/// The safety margin for clock drift between machines, as a divisor: a timeout is extended by 1/32 of its length. That is about 3%,
/// which is far above real drift and costs little.
const CLOCK_TOLERANCE: u64 = 32;

impl Lease {
    /// Returns how long a leader may act after a quorum last acknowledged it.
    pub fn quorum_part(self) -> Millis {
        Millis(self.length.0 / 4)
    }

    /// Returns the minimum time for which a worker keeps jobs running without contact with a leader.
    pub fn worker_part(self) -> Millis {
        Millis(self.length.0 / 2)
    }

    /// Returns how long a job may keep running on a worker that has lost contact with the leader. This is the timeout that the job
    /// sets (`lost_after`), raised to at least half of the worker heartbeat timeout so that a brief network outage does not stop
    /// the job.
    pub fn effective(self, lost_after: LostAfter) -> LostAfter {
        match lost_after {
            LostAfter::After(length) => LostAfter::After(length.max(self.worker_part())),
            LostAfter::Keep => LostAfter::Keep,
        }
    }
}

impl Leases {
    /// Creates the leases of a new leader, giving every worker one full lease to reconnect.
    pub fn new(lease: Lease, now: Timestamp) -> Self {
        Leases {
            failover: Observations::default(),
            readings: Readings::default(),
            traffic: Traffic::new(now),
            lease,
            leading_since: now,
            last_quorum_ack: now,
            last_report: BTreeMap::new(),
            returned_at: BTreeMap::new(),
            inherited: Arc::default(),
            disconnected: BTreeSet::new(),
            joining: BTreeSet::new(),
        }
    }

    /// Like [`Leases::new`], but continues the countdowns that earlier leaders recorded. `state` must include all their entries,
    /// and no worker may have registered with this leader yet.
    pub fn take_over(lease: Lease, state: &State, now: Timestamp) -> Self {
        let mut leases = Leases::new(lease, now);
        let ago = |age: Millis| Timestamp(now.0.saturating_sub(age.0));
        let inherit = |(id, worker): (&WorkerId, &Worker)| {
            let Silence { length, version, fenced } = &worker.connection.silence;
            for (controller, age) in fenced {
                leases.failover.record_fence(*id, *controller, *version, ago(*age));
            }
            (*id, Inherited { number: worker.connection.number, silent_since: ago(*length) })
        };
        let inherited =
            state.workers.iter().filter(|(_, it)| !it.estranged).map(inherit).into_map();
        Leases { inherited: Arc::new(inherited), ..leases }
    }

    pub fn lease(&self) -> Lease {
        self.lease
    }

    pub fn leading_since(&self) -> Timestamp {
        self.leading_since
    }

    pub fn renew(&mut self, worker: WorkerId, now: Timestamp) {
        if self.is_expired(worker, now) {
            self.returned_at.insert(worker, now);
        }
        self.last_report.insert(worker, now);
        self.disconnected.remove(&worker);
    }

    pub fn begin_to_join(&mut self, worker: Uuid) {
        self.joining.insert(worker);
    }

    pub fn end_to_join(&mut self, worker: Uuid) {
        self.joining.remove(&worker);
    }

    pub fn is_joining(&self, worker: Uuid) -> bool {
        self.joining.contains(&worker)
    }

    /// Records that a worker disconnected. This does not end its lease, so its running tasks are not yet considered lost.
    pub fn record_disconnect(&mut self, worker: WorkerId) {
        self.disconnected.insert(worker);
    }

    /// Whether `worker` is connected with a valid lease, and so receives new placements immediately.
    pub fn is_reached(&self, worker: WorkerId, now: Timestamp) -> bool {
        self.is_in_touch(worker, now) && !self.disconnected.contains(&worker)
    }

    /// Whether a worker has been reachable for more than a whole lease, under this leader or earlier ones, and has reported within
    /// half a lease. A healthy worker reports several times in that period.
    pub(crate) fn is_stable(&self, id: WorkerId, worker: &Worker, now: Timestamp) -> bool {
        let returned_at = self.returned_at.get(&id).copied().unwrap_or_default();
        now.since(returned_at.max(worker.connected_since())) > self.lease.length
            && now.since(self.last_contact(id)) <= self.lease.worker_part()
    }

    pub fn quorum_acknowledged(&mut self, at: Timestamp) {
        self.last_quorum_ack = self.last_quorum_ack.max(at);
    }

    /// Whether a quorum has acknowledged this leader recently. Only then may it assign work, renew worker leases and propose
    /// commands.
    pub fn may_act(&self, now: Timestamp) -> bool {
        now.since(self.last_quorum_ack) <= self.lease.quorum_part()
    }

    /// Whether `worker` reported to this leader within the last lease period.
    pub fn is_in_touch(&self, worker: WorkerId, now: Timestamp) -> bool {
        self.last_report
            .get(&worker)
            .is_some_and(|last_report| now.since(*last_report) <= self.lease.length)
    }

    /// Whether `worker` has not reported for a full lease period.
    pub fn is_expired(&self, worker: WorkerId, now: Timestamp) -> bool {
        now.since(self.last_contact(worker)) > self.lease.length
    }

    /// Returns the time until the lease of `worker` expires unless it reports again.
    pub fn left(&self, worker: WorkerId, now: Timestamp) -> Millis {
        (self.last_contact(worker) + self.lease.length).since(now)
    }

    /// Returns the time of the last report from `worker` to this leader. Without one, returns the start of this term, less the
    /// [`Silence`] that earlier leaders recorded.
    pub fn last_contact(&self, worker: WorkerId) -> Timestamp {
        match self.last_report.get(&worker) {
            Some(last_report) => self.leading_since.max(*last_report),
            None => self.countdown_start(worker),
        }
    }

    /// Returns the time after which no earlier leader has answered `worker` for longer than its [`Lease::quorum_part`].
    fn countdown_start(&self, worker: WorkerId) -> Timestamp {
        self.inherited.get(&worker).map_or(self.leading_since, |it| it.silent_since)
    }

    /// Returns the command that saves a worker's countdown for the next leader, if it has advanced enough. Needs feature level 13.
    ///
    /// Only workers that this leader cannot answer without a new connection number qualify: those that are marked unreachable, and
    /// those that have not registered with it. So no contact can follow a record without deleting it.
    pub(crate) fn silence_command(
        &self,
        id: WorkerId,
        worker: &Worker,
        now: Timestamp,
    ) -> Option<Command> {
        let (connection, recorded) = (worker.connection.number, &worker.connection.silence);
        if worker.is_connected() && self.inherited.get(&id)?.number != connection {
            return None;
        }
        let (length, version) = (now.since(self.last_contact(id)), worker.renewers.version);
        let age = |controller| {
            Some((controller, now.since(self.failover.fenced_at(id, controller, version)?)))
        };
        let fenced: Vec<_> = worker.renewers.all().filter_map(age).collect();
        let counted = length.min(now.since(self.leading_since));
        let interval = Millis(counted.0 / RECORD_PRECISION).max(MIN_RECORD_INTERVAL);
        let is_due = length >= recorded.length + interval || fenced.len() > recorded.fenced.len();
        let silence = Silence { length, version, fenced };
        is_due.then_some(Command::RecordSilence { worker: id, connection, silence })
    }

    pub(crate) fn countdown(&self, id: WorkerId, worker: &Worker) -> Countdown {
        let version = worker.renewers.version;
        let is_unfenced = |it: &u64| self.failover.fenced_at(id, *it, version).is_none();
        let unfenced = || worker.renewers.all().filter(is_unfenced);
        Countdown {
            last_contact: self.last_contact(id),
            last_renewal: self.last_renewal(id, worker),
            unfenced: unfenced().into_set(),
            removed: unfenced().filter(|it| self.failover.is_removed(*it)).into_set(),
        }
    }

    /// Returns the time by which an unreachable worker has certainly stopped a task, or `None` if the task may run indefinitely.
    ///
    /// The result is the time of the last contact with the worker, plus:
    /// - how long the job may run without a leader (`lost_after`), with a margin for clock drift;
    /// - the grace period for stopping the job;
    /// - one lease, during which the previous leader may still have been in contact with the worker.
    ///
    /// Leaders can be configured with different leases. Pass the longest that any leader gave this worker as `granted`; the
    /// calculation uses it if it exceeds this leader's.
    pub fn given_up_at(
        &self,
        worker: WorkerId,
        lost_after: LostAfter,
        granted: Millis,
    ) -> Option<Timestamp> {
        let lease = Lease { length: self.lease.length.max(granted) };
        match lease.effective(lost_after) {
            LostAfter::After(length) => {
                let with_drift = length + Millis(length.0 / CLOCK_TOLERANCE);
                let stopped = with_drift + LostAfter::GRACE;
                Some(self.last_contact(worker) + stopped + lease.length)
            }
            LostAfter::Keep => None,
        }
    }

    /// Returns the time by which an unreachable worker has certainly paused its jobs. A worker pauses them when its
    /// [run lease](drigs_core::model::RunLease) expires. Returns `None` while any controller might still renew that lease.
    pub fn frozen_at(&self, id: WorkerId, worker: &Worker, run_lease: Millis) -> Option<Timestamp> {
        let renewed = self.last_renewal(id, worker)?;
        Some(renewed + run_lease + Millis(run_lease.0 / CLOCK_TOLERANCE) + LostAfter::GRACE)
    }

    /// Returns the time from which a worker's run lease counts, or `None` while a renewer is not fenced. It is the latest of:
    /// - the worker's last report to this leader;
    /// - the last renewal by any controller;
    /// - the last moment at which an earlier leader could have replied to the worker.
    fn last_renewal(&self, id: WorkerId, worker: &Worker) -> Option<Timestamp> {
        let renewed = self.failover.last_renewal(id, &worker.renewers)?;
        let longest = Lease { length: self.lease.length.max(worker.lease) };
        let earlier_leader = self.countdown_start(id) + longest.quorum_part();
        Some(self.last_contact(id).max(renewed).max(earlier_leader))
    }
}
