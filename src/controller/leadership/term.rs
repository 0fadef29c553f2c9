//! The state that a controller holds only while it is the leader.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::raft::{Fence, Raft, Steady};
use crate::{
    monitoring::spans,
    workers::{
        failover::Observations,
        lease::{Lease, Leases},
        wakeups::Wakeups,
    },
};
use drigs_client::{api::services::TrafficReport, rpc::session::Report};
use drigs_core::model::{Collect as _, Millis, Timestamp, WorkerId};
use drigs_core::scheduler::{MeasuredMemory, preparation::Preparations};
use drigs_core::state::{Command, Outcome};

/// One period in which this controller is the leader, starting when its first log entry commits. All worker sessions close when
/// the period ends.
#[derive(Debug)]
pub struct Term {
    pub number: u64,
    raft: Raft,
    fence: Fence,
    /// Counts elapsed time, also during suspend, so that a jump in wall-clock time cannot expire a worker's lease.
    clock: Steady,
    pub lease: Lease,
    leases: Mutex<Arc<Leases>>,
    pub wakeups: Wakeups,
    pub(crate) preparations: watch::Sender<Preparations>,
    /// Starts a reconcile round before its time.
    pub(crate) replan: Notify,
    rounds: AtomicU64,
    /// Cancelled when this controller stops leading.
    pub ended: CancellationToken,
}

/// While this guard exists, a worker that is still registering cannot be marked unreachable. See [`Term::joining`].
#[derive(Debug)]
pub struct JoinGuard<'a> {
    term: &'a Term,
    worker: Uuid,
}

impl Drop for JoinGuard<'_> {
    fn drop(&mut self) {
        self.term.change_leases(|leases| leases.end_to_join(self.worker));
    }
}

impl Term {
    pub fn new(
        number: u64,
        raft: Raft,
        fence: Fence,
        clock: Steady,
        lease: Lease,
        ended: CancellationToken,
    ) -> Self {
        let leases = raft.read(|state| Leases::take_over(lease, state, clock.now()));
        let leases = Mutex::new(Arc::new(leases));
        let (wakeups, rounds) = (raft.read(Wakeups::new), AtomicU64::new(0));
        Term {
            number,
            raft,
            fence,
            clock,
            lease,
            leases,
            wakeups,
            replan: Notify::new(),
            preparations: watch::Sender::default(),
            rounds,
            ended,
        }
    }

    /// After each applied log entry, wakes the worker sessions that the entry concerns. Runs until the term ends.
    pub async fn wake_sessions(self: Arc<Self>) {
        let mut applied = self.raft.applied();
        loop {
            self.raft.read(|state| self.wakeups.wake(state));
            if !matches!(self.ended.run_until_cancelled(applied.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Proposes `commands` to Raft and returns their outcomes. They can enter the log only during this leadership term, never
    /// under a later leader. After an error, either all or none of them are in the log.
    pub async fn propose(&self, commands: Vec<Command>) -> anyhow::Result<Vec<Outcome>> {
        let outcomes = self.raft.propose_fenced(self.fence.clone(), commands).await?;
        spans::record_attempts(&self.raft, &outcomes);
        Ok(outcomes)
    }

    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Renews the lease of `worker`. Returns false, without renewing, if a quorum may have elected another leader.
    pub fn renew(&self, worker: WorkerId) -> bool {
        let now = self.clock.now();
        self.change_leases(|leases| {
            let may_act = self.has_quorum(leases, now);
            if may_act {
                leases.renew(worker, now);
            }
            may_act
        })
    }

    /// Prevents `worker` from being marked unreachable while it registers, until the guard is dropped.
    pub fn joining(&self, worker: Uuid) -> JoinGuard<'_> {
        self.change_leases(|leases| leases.begin_to_join(worker));
        JoinGuard { term: self, worker }
    }

    /// Records that `worker` disconnected. No task is placed on it until it reports again.
    pub fn record_disconnect(&self, worker: WorkerId) {
        self.change_leases(|leases| leases.record_disconnect(worker));
    }

    /// Records the health, GPU usage and enforced resource limits that `worker` reported.
    pub fn record_health(&self, worker: WorkerId, report: &Report) {
        let excess = report.excess_memory.iter().take(report.attempts.len()).copied().into_map();
        let memory = MeasuredMemory { outside: report.outside_memory, excess };
        self.change_leases(|leases| {
            leases.readings.record_memory(worker, memory);
            leases.readings.record_health(worker, report.unwell.clone());
            leases.readings.record_problems(worker, &report.problems);
            leases.readings.record_full_for(worker, &report.full_for);
            leases.readings.record_gpus(worker, &report.usage, report.gpu_trouble.as_ref());
            leases.readings.record_isolation(worker, report.confinement.as_ref());
            leases.failover.record_report(worker, report.renewal.clone());
        });
    }

    pub(crate) fn record_traffic(&self, report: TrafficReport) {
        let (members, now) = (self.raft.members().borrow().keys().copied().into_set(), self.now());
        self.change_leases(|leases| leases.traffic.record(report, members, now));
        self.replan.notify_one();
    }

    /// Updates the leader's fast failover data: which machine each voter runs on, and the status of the workers'
    /// [run leases](drigs_core::model::RunLease).
    pub fn observe(&self, record: impl FnOnce(&mut Observations)) {
        self.change_leases(|leases| record(&mut leases.failover));
    }

    /// Whether a quorum acknowledged this leader recently enough for it to send assignments to workers.
    pub fn may_act(&self) -> bool {
        let now = self.clock.now();
        let has_quorum = |leases: &mut Leases| self.has_quorum(leases, now);
        !self.ended.is_cancelled() && self.change_leases(has_quorum)
    }

    pub fn count_round(&self) {
        self.rounds.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many times the leader's reconcile loop has run since this controller became the leader.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Returns a snapshot of the worker leases. Returning a lock guard could deadlock, because some callers lock the cluster
    /// state before the leases and others after. The first change while a snapshot exists copies the leases of all workers, so
    /// worker sessions take no snapshots.
    pub fn leases(&self) -> Arc<Leases> {
        self.leases.lock().clone()
    }

    /// Returns an up-to-date snapshot of the worker leases, for deciding whether the leader may assign work or renew a lease. That
    /// requires a recent acknowledgement from a Raft quorum, so this first updates the stored time of the last one.
    pub fn leases_now(&self) -> Arc<Leases> {
        self.change_leases(|leases| self.refresh_quorum(leases));
        self.leases()
    }

    /// Runs a closure that modifies the worker leases under their lock. The closure must not block.
    fn change_leases<T>(&self, change: impl FnOnce(&mut Leases) -> T) -> T {
        let mut leases = self.leases.lock();
        change(Arc::make_mut(&mut leases))
    }

    /// Whether a quorum acknowledged this leader recently enough for it to act. Asks Raft only if the stored acknowledgement is too
    /// old.
    fn has_quorum(&self, leases: &mut Leases, now: Timestamp) -> bool {
        if !leases.may_act(now) {
            self.refresh_quorum(leases);
        }
        leases.may_act(now)
    }

    fn refresh_quorum(&self, leases: &mut Leases) {
        // The clock is read first, so that a delay or a suspend between the two calls makes the acknowledgement older.
        let now = self.clock.now();
        if let Some(age) = self.raft.quorum_age() {
            let age = Millis(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
            leases.quorum_acknowledged(Timestamp(now.0.saturating_sub(age.0)));
        }
    }
}
