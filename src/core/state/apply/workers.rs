//! Commands for worker registration, connectivity, draining and removal.

use std::collections::BTreeSet;

use crate::model::{Capabilities, Epoch, Gpu, Link, Millis, Mode, StopReason, Worker, WorkerId};
use crate::state::{Event, Outcome, RegisterWorker, Rejection, State};

impl State {
    pub(super) fn register_worker(&mut self, registration: RegisterWorker) -> Outcome {
        let known = self.worker_of(registration.uuid).map(|(id, worker)| (id, worker.clone()));
        let own = known.as_ref().map(|(id, _)| *id);
        let same_name = self.worker_named(registration.name.as_str()).map(|(id, _)| id);
        let same_name = same_name.filter(|id| Some(*id) != own);
        if same_name.is_some_and(|id| !self.is_abandoned(id)) {
            return Err(Rejection::NameTaken(registration.name));
        }
        self.check_gpus(own, &registration.gpus)?;
        if let Some((id, worker)) = &known
            && registration.epoch < worker.epoch
        {
            return Err(Rejection::StaleEpoch(*id));
        }
        let tenancy = self.tenancy_for(&registration)?;

        let mut events = Vec::new();
        if let Some(id) = same_name {
            self.delete_worker(id);
            events.push(Event::WorkerForgotten(id));
        }
        let id = own.unwrap_or_else(|| {
            self.counters.workers_registered += 1;
            WorkerId(self.counters.workers_registered)
        });
        let old_lease = known.as_ref().map_or(Millis(0), |(_, worker)| worker.lease);
        let renewers = known.as_ref().map(|(_, worker)| worker.renewers.clone());
        let renewers = self.reissue(renewers.unwrap_or_default());
        let connection = self.next_connection(known.as_ref().map(|(_, worker)| worker));
        let (mode, old_epoch, was_ephemeral, was_unreconciled) = match known {
            Some((_, worker)) => (worker.mode, worker.epoch, worker.ephemeral, worker.estranged),
            None => (Mode::Active, registration.epoch, true, false),
        };
        // A new epoch means that the machine rebooted, so no unknown attempt can be running there.
        let estranged = was_unreconciled && registration.epoch == old_epoch;
        if registration.epoch > old_epoch {
            self.lose_attempts_on(id, "its machine started anew", &mut events);
        }
        // Running attempts may still use a permanent worker's longer `lost_after` or an earlier leader's longer lease, so neither
        // is shortened until the worker is idle.
        let is_idle = self.attempts_on(id).next().is_none();
        let lease = registration.lease.unwrap_or_default();
        let worker = Worker {
            uuid: registration.uuid,
            name: registration.name,
            epoch: registration.epoch,
            address: registration.address,
            version: registration.version,
            cpus: registration.cpus,
            memory: registration.memory,
            gpus: registration.gpus,
            labels: registration.labels,
            backends: registration.backends,
            ephemeral: registration.ephemeral && (was_ephemeral || is_idle),
            mode,
            link: Link::Connected,
            registered_at: self.counters.now,
            topology: registration.topology,
            leaves_at: registration.leaves_at,
            estranged,
            lease: if is_idle { lease } else { lease.max(old_lease) },
            capabilities: registration.capabilities,
            renewers,
            connection,
            tenancy,
        };
        self.put_worker(id, worker);
        self.unblock_if_reconciled();
        events.push(Event::WorkerRegistered(id));
        if !registration.capabilities.contains(Capabilities::FREEZE) {
            self.drop_run_leases(id);
        }
        self.requeue_unsupported(id, registration.capabilities, &mut events);
        self.promote_prefetched(id, &mut events);
        Ok(events)
    }

    /// Stops and requeues the attempts that a worker can no longer run because it was downgraded. It would otherwise run them
    /// without their files or secrets, or report success without uploading their artifacts.
    fn requeue_unsupported(
        &mut self,
        worker: WorkerId,
        supported: Capabilities,
        events: &mut Vec<Event>,
    ) {
        for attempt in self.attempts_on(worker).collect::<Vec<_>>() {
            let job = self.jobs.get(&attempt.task.job).expect("a task's job is in memory");
            if !supported.contains(job.spec.required_capabilities()) {
                self.stop_attempt(attempt.task, StopReason::Requeue, events);
            }
        }
    }

    /// Whether a worker is unreachable and cannot be running any job. If so, another worker may register with the same name or
    /// GPUs.
    pub(in crate::state) fn is_abandoned(&self, id: WorkerId) -> bool {
        self.workers.get(&id).is_none_or(|worker| !worker.is_connected() && !worker.estranged)
            && self.attempts_on(id).next().is_none()
    }

    fn check_gpus(&self, own: Option<WorkerId>, gpus: &[Gpu]) -> Result<(), Rejection> {
        let mut seen = BTreeSet::new();
        if let Some(gpu) = gpus.iter().find(|gpu| !seen.insert(&gpu.uuid)) {
            return Err(Rejection::GpuClaimed(gpu.uuid.to_string()));
        }
        let is_claimed = |gpu: &&Gpu| {
            let mut hosts = self.indexes.gpu_hosts.get(&gpu.uuid).into_iter().flatten();
            hosts.any(|id| Some(*id) != own && !self.is_abandoned(*id))
        };
        match gpus.iter().find(is_claimed) {
            Some(gpu) => Err(Rejection::GpuClaimed(gpu.uuid.to_string())),
            None => Ok(()),
        }
    }

    pub(super) fn update_gpus(&mut self, id: WorkerId, epoch: Epoch, gpus: Vec<Gpu>) -> Outcome {
        let worker = self.worker_at_epoch(id, epoch)?;
        self.check_gpus(Some(id), &gpus)?;
        self.put_worker(id, Worker { gpus, ..worker });
        Ok(vec![Event::GpusUpdated(id)])
    }

    pub(super) fn set_capabilities(
        &mut self,
        id: WorkerId,
        epoch: Epoch,
        capabilities: Capabilities,
    ) -> Outcome {
        let worker = self.worker_at_epoch(id, epoch)?;
        self.put_worker(id, Worker { capabilities, ..worker });
        Ok(Vec::new())
    }

    pub(super) fn mark_unreachable(&mut self, id: WorkerId, epoch: Epoch) -> Outcome {
        let worker = self.worker_at_epoch(id, epoch)?;
        if !worker.is_connected() {
            return Ok(Vec::new());
        }
        let link = Link::Silent { since: self.counters.now };
        self.put_worker(id, Worker { link, ..worker });
        Ok(vec![Event::WorkerSilent(id)])
    }

    pub(super) fn reconnect_worker(&mut self, id: WorkerId, epoch: Epoch) -> Outcome {
        let worker = self.worker_at_epoch(id, epoch)?;
        if worker.is_connected() {
            return Ok(Vec::new());
        }
        // Another worker may have registered the same GPUs while this one was unreachable and idle.
        self.check_gpus(Some(id), &worker.gpus)?;
        let renewers = self.reissue(worker.renewers.clone());
        let connection = self.next_connection(Some(&worker));
        self.put_worker(id, Worker { link: Link::Connected, renewers, connection, ..worker });
        Ok(vec![Event::WorkerBack(id)])
    }

    pub(super) fn drain_worker(&mut self, id: WorkerId, reason: String) -> Outcome {
        let worker = self.worker(id)?.clone();
        let mode = Mode::Draining { reason, since: self.counters.now };
        self.put_worker(id, Worker { mode, ..worker });
        Ok(vec![Event::WorkerDraining(id)])
    }

    pub(super) fn resume_worker(&mut self, id: WorkerId) -> Outcome {
        let worker = self.worker(id)?.clone();
        self.put_worker(id, Worker { mode: Mode::Active, ..worker });
        Ok(vec![Event::WorkerResumed(id)])
    }

    pub(super) fn forget_worker(&mut self, id: WorkerId) -> Outcome {
        if self.worker(id)?.is_connected() {
            return Err(Rejection::WorkerConnected(id));
        }
        let mut events = Vec::new();
        self.lose_attempts_on(id, "an operator forgot its worker", &mut events);
        self.delete_worker(id);
        self.unblock_if_reconciled();
        events.push(Event::WorkerForgotten(id));
        Ok(events)
    }

    fn worker(&self, id: WorkerId) -> Result<&Worker, Rejection> {
        self.workers.get(&id).ok_or(Rejection::UnknownWorker(id))
    }

    pub(super) fn worker_at_epoch(&self, id: WorkerId, epoch: Epoch) -> Result<Worker, Rejection> {
        let worker = self.worker(id)?;
        if worker.epoch != epoch {
            return Err(Rejection::StaleEpoch(id));
        }
        Ok(worker.clone())
    }
}
