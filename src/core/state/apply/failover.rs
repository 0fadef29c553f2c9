//! Maintains the replicated state for fast failover, which restarts a task elsewhere soon after its worker becomes unreachable.
//!
//! This is safe because the worker pauses an attempt when its [run lease](crate::model::RunLease) expires. The state records which
//! attempts have such a lease, and which controllers may renew it.

use std::collections::BTreeSet;

use crate::level::WORKER_FAULTS_LEVEL;
use crate::model::{
    AttemptId, Capabilities, Collect as _, Connection, JobSpec, Millis, Renewers, Silence, Slice,
    TaskStatus, Worker, WorkerId, run_lease,
};
use crate::state::{Outcome, Rejection, State};

impl State {
    /// Returns a new attempt's run lease on one worker: how long it may run there without contact with any controller before it is
    /// paused. `slice` is the attempt's allocation on that worker, and `slices` its allocations on all workers.
    ///
    /// Returns `None`, meaning never pause, if fast failover is off, the job sets its own timeout (`lost_after`), the worker's
    /// version cannot pause jobs, or no other worker could take over. The scheduler decides the latter, and lists such workers in
    /// `pinned`.
    pub(super) fn run_lease_for(
        &self,
        spec: &JobSpec,
        slice: &Slice,
        slices: &[Slice],
        pinned: &BTreeSet<WorkerId>,
    ) -> Option<Millis> {
        let failover = self.settings().failover.filter(|_| spec.lost_after.is_none())?;
        let can_freeze =
            self.workers.get(&slice.worker)?.capabilities.contains(Capabilities::FREEZE);
        let is_spare = |id: &WorkerId| slices.iter().all(|used| used.worker != *id);
        let mut others = self.workers.iter().filter(|(id, _)| is_spare(id));
        let can_move = match self.counters.feature_level >= WORKER_FAULTS_LEVEL {
            true => !pinned.contains(&slice.worker),
            false => others.any(|(_, other)| other.could_run(spec, slice)),
        };
        (can_freeze && can_move).then(|| run_lease(failover))
    }

    pub(super) fn record_silence(
        &mut self,
        id: WorkerId,
        number: u64,
        silence: Silence,
    ) -> Outcome {
        let mut worker = self.workers.get(&id).ok_or(Rejection::UnknownWorker(id))?.clone();
        if worker.connection.number != number {
            return Err(Rejection::WorkerNotSilent(id));
        }
        worker.connection.silence = silence;
        self.put_worker(id, worker);
        Ok(Vec::new())
    }

    /// Returns the connection record of a worker that registers or is reachable again. `before` is its previous row.
    pub(super) fn next_connection(&self, before: Option<&Worker>) -> Connection {
        if self.counters.feature_level < WORKER_FAULTS_LEVEL {
            return Connection::default();
        }
        let since = before.filter(|it| it.is_connected()).map(Worker::connected_since);
        Connection {
            number: before.map_or(0, |it| it.connection.number) + 1,
            since: since.unwrap_or(self.counters.now),
            silence: Silence::default(),
        }
    }

    pub(super) fn set_renewers(
        &mut self,
        id: WorkerId,
        controllers: BTreeSet<u64>,
        confirmed: u64,
    ) -> Outcome {
        let worker = self.workers.get(&id).ok_or(Rejection::UnknownWorker(id))?.clone();
        let mut renewers = worker.renewers.clone();
        if confirmed == renewers.version {
            renewers.former.clear();
        }
        if controllers != renewers.controllers {
            let former = renewers.all().filter(|id| !controllers.contains(id)).into_set();
            renewers = Renewers { version: self.next_renewal_version(), controllers, former };
        }
        self.put_worker(id, Worker { renewers, ..worker });
        Ok(Vec::new())
    }

    /// Gives a new version number to the list of controllers that may renew a worker's [run lease](crate::model::RunLease). Used
    /// when the worker reconnects: while it was unreachable, the controllers may have been told never to renew under the old
    /// version.
    pub(super) fn reissue(&mut self, renewers: Renewers) -> Renewers {
        match renewers.version {
            0 => renewers,
            _ => Renewers { version: self.next_renewal_version(), ..renewers },
        }
    }

    fn next_renewal_version(&mut self) -> u64 {
        self.counters.renewal_version += 1;
        self.counters.renewal_version
    }

    /// Removes the run leases of a worker's attempts, after the worker was downgraded to a version that may not enforce them.
    ///
    /// A run lease promises that an attempt pauses soon after its worker loses contact, so that the task can restart elsewhere
    /// early. Without one, the controllers wait for the job's usual timeout (`lost_after`).
    pub(super) fn drop_run_leases(&mut self, worker: WorkerId) {
        for id in self.attempts_on(worker).collect::<Vec<_>>() {
            self.drop_run_lease(id, worker).expect("the attempt is live");
        }
    }

    pub(super) fn drop_run_lease(&mut self, id: AttemptId, worker: WorkerId) -> Outcome {
        self.live_attempt(id).ok_or(Rejection::StaleAttempt(id))?;
        let mut task = self.tasks.get(&id.task).expect("a live attempt has a row").clone();
        if let TaskStatus::Active(attempt) = &mut task.status
            && let Some(part) = attempt.parts.iter_mut().find(|part| part.slice.worker == worker)
            && part.run_lease.take().is_some()
        {
            self.put_task(id.task, task);
        }
        Ok(Vec::new())
    }
}
