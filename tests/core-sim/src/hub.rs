//! The controller side of worker sessions.

use drigs_controller::leadership::reconcile;
use drigs_core::model::{AssignmentStamp, Assignments, AttemptReport, Phase};
use drigs_core::state::{Command, Event, Outcome};

use super::cluster::{Origin, Session};
use super::messages::{Down, Stages, Up};
use super::planted::Plant;
use super::world::World;

impl World {
    pub fn on_worker_message(&mut self, session: usize, message: Up) {
        let number = self.sessions[session].controller;
        if !self.controllers[number].up {
            return;
        }
        let leads = self.controllers[number].lead.as_ref().is_some_and(|lead| lead.ready);
        if !leads {
            let leader = self.log.leader.filter(|leader| *leader != number);
            return self.send_down(session, Down::Redirect { leader });
        }
        match message {
            Up::Hello { mut registration, owed } => {
                let is_noted = !self.has(Plant::LeasesAreNotRecorded);
                registration.lease = is_noted.then_some(self.lease_of(number).length);
                let mut commands = self.owed(number, &registration.uuid, owed, registration.epoch);
                let register = Command::RegisterWorker(*registration);
                let late = self.has(Plant::OwedEndsComeAfterTheRegistration);
                commands.insert(if late { 0 } else { commands.len() }, register);
                self.propose(number, commands, Origin::Hello(session));
            }
            Up::Report { number: report, attempts, gpus, renewal, stages } => {
                let it = &mut self.controllers[number];
                if let (Some(lead), Some(entry)) = (&mut it.lead, it.sessions.get(&session)) {
                    lead.leases.failover.record_report(entry.worker, renewal);
                }
                self.on_report(number, session, report, attempts, gpus, stages);
            }
        }
    }

    fn owed(
        &mut self,
        number: usize,
        uuid: &uuid::Uuid,
        mut owed: Vec<AttemptReport>,
        epoch: drigs_core::model::Epoch,
    ) -> Vec<Command> {
        if self.has(Plant::OwedEndsAreDropped) {
            owed.clear();
        }
        if self.has(Plant::ReportsUnderThePresentEpoch) {
            owed.iter_mut().for_each(|report| report.epoch = epoch);
        }
        let state = &self.controllers[number].state;
        let known = state.workers.iter().find(|(_, worker)| worker.uuid == *uuid);
        let commands =
            known.map_or_else(Vec::new, |(id, _)| reconcile::commands_for(state, *id, &owed));
        if !commands.is_empty() {
            self.cover("owed end");
        }
        commands
    }

    /// Replies to a hello once its registration is applied. `outcome` is the last one of the batch.
    pub fn admitted(&mut self, number: usize, session: usize, outcome: Outcome) {
        let Ok(events) = outcome else {
            return self.send_down(session, Down::Refused);
        };
        let registered = events.iter().find_map(|event| match event {
            Event::WorkerRegistered(worker) => Some(*worker),
            _ => None,
        });
        let Some(worker) = registered else { return };
        let it = &mut self.controllers[number];
        let Some(term) = it.lead.as_ref().map(|lead| lead.term) else { return };
        if !it.state.workers.contains(&worker) {
            return;
        }
        let entry = Session { worker, term, answers: 0, version: None };
        it.sessions.insert(session, entry);
        self.send_down(session, Down::Welcome);
    }

    fn on_report(
        &mut self,
        number: usize,
        session: usize,
        report: u64,
        mut attempts: Vec<AttemptReport>,
        gpus: Option<Vec<drigs_core::model::Gpu>>,
        mut stages: Stages,
    ) {
        let Some(entry) = self.controllers[number].sessions.get(&session) else { return };
        let worker = entry.worker;
        let Some(row) = self.controllers[number].state.workers.get(&worker) else {
            // The worker was forgotten and must register again.
            self.controllers[number].sessions.remove(&session);
            return self.send_down(session, Down::Redirect { leader: Some(number) });
        };
        let epoch = row.epoch;
        if !self.may_act(number) {
            self.cover("report to a leader without a quorum");
            return;
        }
        self.renew(number, worker);
        let answers = &mut self.controllers[number]
            .sessions
            .get_mut(&session)
            .expect("checked above")
            .answers;
        *answers = report.max(*answers);
        self.corrupt_reports(number, epoch, &mut attempts);
        let state = &self.controllers[number].state;
        let mut commands = reconcile::commands_for(state, worker, &attempts);
        stages.in_setup.retain(|_| !self.has(Plant::SetupsAreNotReported));
        commands.extend(reconcile::stage_commands(state, worker, &attempts, &stages.in_setup));
        commands.extend(reconcile::progress_commands(state, worker, &stages.progress));
        commands.extend(reconcile::release_commands(state, worker, &stages.releasable));
        let preparer = &mut self.controllers[number].lead.as_mut().expect("it may act").preparer;
        preparer.add_successors(&mut commands);
        preparer.datasets.insert(worker, (session, stages.datasets));
        if let Some(gpus) = gpus {
            commands.push(Command::UpdateGpus { worker, epoch, gpus });
        }
        if self.has(Plant::ResultAckedBeforeCommit) {
            let ended = attempts.iter().filter(|it| matches!(it.phase, Phase::Ended(_)));
            let ended: Vec<_> = ended.map(|report| report.attempt).collect();
            self.ends_in_flight(number).into_iter().for_each(|set| set.extend(ended.clone()));
            self.send_orders(number, session);
        }
        if commands.is_empty() {
            self.send_orders(number, session);
        } else {
            self.propose(number, commands, Origin::Report(session));
        }
    }

    fn corrupt_reports(
        &mut self,
        number: usize,
        epoch: drigs_core::model::Epoch,
        attempts: &mut [AttemptReport],
    ) {
        if self.has(Plant::ReportsUnderThePresentEpoch) {
            attempts.iter_mut().for_each(|report| report.epoch = epoch);
        }
        for report in attempts.iter_mut().filter(|_| self.has(Plant::FullDisksCountAsFailures)) {
            if let Phase::Ended(ending) = &mut report.phase {
                ending.lacks_room = false;
            }
        }
        if self.has(Plant::EndsOfOtherAttemptsTaken) {
            let state = &self.controllers[number].state;
            for report in attempts {
                let task = state.tasks.get(&report.attempt.task);
                if let Some(present) = task.and_then(|task| task.attempt()) {
                    report.attempt.number = present.number;
                }
            }
        }
    }

    pub fn send_orders(&mut self, number: usize, session: usize) {
        if !self.may_act(number) {
            return;
        }
        let lease = self.lease_of(number);
        let members = (0..self.controllers.len() as u64).map(|id| (id, String::new())).collect();
        let drops_stops = self.has(Plant::StopsAreNotPassedOn);
        let it = &mut self.controllers[number];
        let Some(lead) = &it.lead else { return };
        let Some(entry) = it.sessions.get_mut(&session).filter(|it| it.term == lead.term) else {
            return;
        };
        let Some(mut orders) = reconcile::orders(&it.state, entry.worker, lease) else { return };
        entry.version = Some(it.state.assignment_version(entry.worker));
        orders.retain(|order| !lead_has_end(lead, order.attempt));
        orders.extend(lead.preparer.preparations.get(&entry.worker).cloned().unwrap_or_default());
        if drops_stops {
            orders.iter_mut().for_each(|order| order.stop = None);
        }
        let stamp = AssignmentStamp { term: lead.term, index: it.applied as u64 };
        let row = it.state.workers.get(&entry.worker).expect("it has orders");
        let renewal = reconcile::renewal_grant(row, &members);
        let orders = Assignments { stamp, orders, lease: lease.worker_part(), renewal };
        let answers = entry.answers;
        if lead.acknowledged_until.is_some() {
            self.cover("deposed orders");
        }
        self.send_down(session, Down::Orders { answers, orders });
    }

    /// Sends assignments to every session whose assignments have changed.
    pub fn orders_changed(&mut self, number: usize) {
        let it = &self.controllers[number];
        let changed =
            |entry: &Session| Some(it.state.assignment_version(entry.worker)) != entry.version;
        let changed = it.sessions.iter().filter(|(_, entry)| changed(entry)).map(|(id, _)| *id);
        for session in changed.collect::<Vec<_>>() {
            self.send_orders(number, session);
        }
    }
}

fn lead_has_end(lead: &super::cluster::Leadership, attempt: drigs_core::model::AttemptId) -> bool {
    lead.ends_in_flight.contains(&attempt)
}
