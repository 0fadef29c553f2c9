//! Fast failover in the simulation: renewal and fencing of run leases around `controller::failover`, and the faults that test them.

use std::collections::{BTreeMap, BTreeSet};

use drigs_controller::leadership::reconcile;
use drigs_controller::workers::failover::{Fences, Renewals};
use drigs_core::level::{FEATURE_LEVEL, FLOOR};
use drigs_core::model::{
    AttemptId, Millis, RuleChange, RunLease, Setting, Silence, Timestamp, WorkerId,
};
use drigs_core::state::{Batch, Command};

use super::cluster::Origin;
use super::planted::Plant;
use super::world::{MINUTE, Partition, SECOND, SimEvent, Time, World};

/// The settings of a run that uses fast failover.
pub struct Failover {
    pub timeout: Millis,
    /// The current members. A removed controller does not know it, and keeps renewing leases.
    pub voters: BTreeSet<u64>,
    /// The number of machines that also host the controller with their own number.
    hosts: usize,
    /// The last record of each worker's countdown. Only a planted fault uses it.
    recorded: BTreeMap<WorkerId, Silence>,
}

#[derive(Debug)]
pub enum FailoverEvent {
    /// The agent with the given incarnation checks whether it must renew its run lease.
    RenewalDue(usize, u64),
    Renew {
        controller: usize,
        renewal: Renewal,
    },
    Renewed(Renewal),
    FencingDue,
    Fence(Fence),
    Fenced(Fence, Millis),
    /// A follower that was cut off from the other controllers reaches them again.
    Rejoin(usize),
    Cut(usize, Partition),
    /// The leader hands over, and does so the given number of times more.
    Transfer(u64),
}

#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    machine: usize,
    incarnation: u64,
    lease: RunLease,
    /// The time of sending by the machine's clock.
    sent: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Fence {
    leader: usize,
    term: u64,
    controller: usize,
    worker: WorkerId,
    lease: RunLease,
}

impl World {
    /// Turns fast failover on. Call it before the run starts. Some clusters start at the floor, and are upgraded after
    /// two minutes.
    pub fn with_failover(mut self) -> World {
        let timeout = Millis(self.rng.pick(&[30, 30, 60]) * SECOND);
        let (voters, hosts) = ((0..self.controllers.len() as u64).collect(), self.rng.below(4));
        self.failover =
            Some(Failover { timeout, voters, hosts: hosts as usize, recorded: BTreeMap::new() });
        let level = if self.rng.one_in(6) { FLOOR } else { FEATURE_LEVEL };
        let change = RuleChange::Set(Setting::Failover { timeout: Some(timeout) });
        let commands = vec![Command::RaiseFeatureLevel { level }, Command::ChangeRules(change)];
        self.append(Batch { at: Timestamp(0), commands });
        for number in 0..self.machines.len() {
            self.machines[number].is_old = self.rng.one_in(6);
            self.machines[number].claims_freeze =
                !self.machines[number].is_old || self.has(Plant::OldWorkerClaimsToFreeze);
        }
        self.after(1, SimEvent::Failover(FailoverEvent::FencingDue));
        self
    }

    pub fn on_failover_event(&mut self, event: FailoverEvent) {
        match event {
            FailoverEvent::RenewalDue(machine, agent) => self.request_renewal(machine, agent),
            FailoverEvent::Renew { controller, renewal } => self.serve_renewal(controller, renewal),
            FailoverEvent::Renewed(renewal) => self.record_renewal(renewal),
            FailoverEvent::FencingDue => {
                self.after(SECOND, SimEvent::Failover(FailoverEvent::FencingDue));
                (0..self.controllers.len()).for_each(|leader| self.request_fences(leader));
            }
            FailoverEvent::Fence(fence) => self.serve_fence(fence),
            FailoverEvent::Fenced(fence, age) => self.record_fence(fence, age),
            FailoverEvent::Rejoin(controller) => self.controllers[controller].isolated = false,
            FailoverEvent::Cut(machine, cut) if !self.faults_stopped => {
                self.machines[machine].cut = cut
            }
            FailoverEvent::Transfer(more) if !self.faults_stopped => {
                self.transfer_leadership();
                if let Some(more) = more.checked_sub(1) {
                    let term = self.rng.between(2 * SECOND, 20 * SECOND);
                    self.after(term, SimEvent::Failover(FailoverEvent::Transfer(more)));
                }
            }
            FailoverEvent::Cut(..) | FailoverEvent::Transfer(_) => {}
        }
    }

    /// Delivers a message after a random delay, unless it is lost.
    fn transmit(&mut self, event: FailoverEvent) {
        if !self.is_lost() {
            let is_slow = !self.faults_stopped && self.rng.one_in(8);
            let delay = if is_slow { self.rng.between(SECOND, 30 * SECOND) } else { self.delay() };
            self.after(delay, SimEvent::Failover(event));
        }
    }

    fn request_renewal(&mut self, machine: usize, incarnation: u64) {
        let it = &self.machines[machine];
        if it.agent.as_ref().is_none_or(|agent| agent.incarnation != incarnation) {
            return;
        }
        let (sent, grant, cut) = (it.time(self.now), it.disk.grant.clone(), it.cut);
        let lease = RunLease { worker: it.uuid(), version: grant.version };
        let last = it.disk.contact.map(|contact| contact.max(it.disk.renewal));
        self.after(2 * SECOND, SimEvent::Failover(FailoverEvent::RenewalDue(machine, incarnation)));
        if last.is_none_or(|last| sent < last + 4 * SECOND) {
            return;
        }
        let renewal = Renewal { machine, incarnation, lease, sent };
        let asks_all = self.has(Plant::DroppedVoterStillAsked);
        let is_asked = |id: &usize| asks_all || grant.controllers.contains_key(&(*id as u64));
        for controller in (0..self.controllers.len()).filter(is_asked).filter(|it| cut.up(*it)) {
            self.transmit(FailoverEvent::Renew { controller, renewal });
        }
    }

    fn serve_renewal(&mut self, controller: usize, renewal: Renewal) {
        let ignores_fence = self.has(Plant::FencedVoterRenews);
        let it = &mut self.controllers[controller];
        if !it.up {
            return;
        }
        let now = it.uptime_clock(self.now);
        if !it.renewals.renew(renewal.lease.worker, renewal.lease.version, now) && !ignores_fence {
            return self.cover("renewal refused");
        }
        if self.machines[renewal.machine].cut.down(controller) {
            self.transmit(FailoverEvent::Renewed(renewal));
        }
    }

    fn record_renewal(&mut self, Renewal { machine, incarnation, sent, .. }: Renewal) {
        let from_receipt = self.has(Plant::RenewalCountedFromReceipt);
        let is_contact = self.has(Plant::RenewalExtendsLostAfter);
        let it = &mut self.machines[machine];
        if it.agent.as_ref().is_none_or(|agent| agent.incarnation != incarnation) {
            return;
        }
        let sent = if from_receipt { it.time(self.now) } else { sent };
        it.disk.renewal = it.disk.renewal.max(sent);
        if is_contact {
            it.disk.contact = it.disk.contact.max(Some(sent));
        }
        self.cover("renewal");
        self.schedule_process_check(machine);
    }

    /// Does the work of `controller::fencing`, and raises the feature level when that is due.
    fn request_fences(&mut self, leader: usize) {
        let Some(Failover { voters, hosts, .. }) = &self.failover else { return };
        let (voters, hosts) = (voters.clone(), *hosts);
        let answers = |id: &&u64| self.is_linked(leader, **id as usize);
        let answering: Vec<u64> = voters.iter().filter(answers).copied().collect();
        let it = &mut self.controllers[leader];
        let now = it.time(self.now);
        let Some(lead) = it.lead.as_mut().filter(|lead| lead.ready) else { return };
        let (term, seen) = (lead.term, &mut lead.leases.failover);
        seen.set_voters(&voters);
        voters
            .iter()
            .filter(|id| !answering.contains(id))
            .for_each(|id| seen.record_failure(*id, now));
        for id in answering {
            let kind = if (id as usize) < hosts { "machine" } else { "server" };
            seen.record_machine(id, format!("{kind}-{id}"));
        }
        let pending = reconcile::pending_fences(&it.state, &lead.leases, now);
        if it.state.counters.feature_level < FEATURE_LEVEL && self.now > 2 * MINUTE {
            let raise = Command::RaiseFeatureLevel { level: FEATURE_LEVEL };
            self.propose(leader, vec![raise], Origin::Decision);
        }
        for (controller, leases) in pending {
            for (worker, lease) in leases {
                let fence = Fence { leader, term, controller: controller as usize, worker, lease };
                let is_up = self.is_linked(leader, fence.controller);
                let is_assumed = match voters.contains(&controller) {
                    true => !is_up && self.has(Plant::SilentVoterTakenAsFenced),
                    false => self.has(Plant::RemovedVoterTakenAsFenced),
                };
                if is_assumed {
                    self.record_fence(fence, Millis(u64::MAX));
                } else if is_up && voters.contains(&controller) {
                    self.transmit(FailoverEvent::Fence(fence));
                }
            }
        }
    }

    /// Whether a request of `leader` reaches `controller`.
    fn is_linked(&self, leader: usize, controller: usize) -> bool {
        let (from, to) = (&self.controllers[leader], &self.controllers[controller]);
        to.up && (leader == controller || !from.isolated && !to.isolated)
    }

    /// Applies the planted faults that change what a leader records about renewers and countdowns.
    pub fn corrupt_countdowns(&mut self, leader: usize, commands: &mut Vec<Command>) {
        let Some(Failover { recorded, voters, .. }) = &mut self.failover else { return };
        let workers = &self.controllers[leader].state.workers;
        let (mut added, mut is_dropped) = (Vec::new(), false);
        for command in commands.iter_mut() {
            match command {
                Command::SetRenewers { worker, controllers, .. } => {
                    let before = &workers.get(worker).expect("the worker exists").renewers;
                    let mut dropped = before.controllers.difference(controllers);
                    is_dropped |=
                        dropped.any(|id| voters.contains(id) && !self.controllers[*id as usize].up);
                }
                Command::RecordSilence { worker, silence, .. } => {
                    let renewers = &workers.get(worker).expect("the worker exists").renewers;
                    let length = silence.length;
                    match self.plant {
                        Some(Plant::RenewalsNotRecorded) => {
                            silence.fenced.iter_mut().for_each(|(_, age)| *age = length);
                        }
                        Some(Plant::UnfencedVoterRecorded) => {
                            let known = BTreeMap::from_iter(silence.fenced.drain(..));
                            let age = |id| (id, known.get(&id).copied().unwrap_or(length));
                            silence.fenced = renewers.all().map(age).collect();
                        }
                        Some(Plant::SilenceSurvivesTheConnection) => {
                            recorded.insert(*worker, silence.clone());
                        }
                        _ => {}
                    }
                }
                _ => {}
            }
        }
        for (id, row) in workers.iter().filter(|(_, row)| row.is_connected()) {
            let (worker, connection, renewers) = (*id, row.connection.number, &row.renewers);
            if self.plant == Some(Plant::DropTakenAsConfirmed) && !renewers.former.is_empty() {
                let (controllers, confirmed) = (renewers.controllers.clone(), renewers.version);
                added.push(Command::SetRenewers { worker, controllers, confirmed });
            }
            if let Some(silence) = recorded.get(id).filter(|it| row.connection.silence != **it) {
                added.push(Command::RecordSilence { worker, connection, silence: silence.clone() });
            }
        }
        commands.extend(added);
        if is_dropped {
            self.cover("stopped voter dropped");
        }
    }

    fn serve_fence(&mut self, fence: Fence) {
        let it = &mut self.controllers[fence.controller];
        if it.up {
            let now = it.uptime_clock(self.now);
            let age = it.renewals.fence(fence.lease.worker, fence.lease.version, now);
            self.transmit(FailoverEvent::Fenced(fence, age));
        }
    }

    fn record_fence(&mut self, fence: Fence, age: Millis) {
        let age = if self.has(Plant::LastRenewalIgnored) { u64::MAX } else { age.0 };
        let it = &mut self.controllers[fence.leader];
        let renewed = Timestamp(it.time(self.now).0.saturating_sub(age));
        if let Some(lead) = it.lead.as_mut().filter(|lead| lead.term == fence.term) {
            let Fence { worker, controller, lease, .. } = fence;
            lead.leases.failover.record_fence(worker, controller as u64, lease.version, renewed);
            self.cover("fence");
        }
    }

    /// Gives a restarted controller the fences from its disk, and no record of earlier renewals.
    pub fn reload_renewals(&mut self, controller: usize) {
        let forgets = self.has(Plant::FencesForgottenAtRestart);
        let is_unaware = self.has(Plant::RestartTakenAsNoRenewal);
        let it = &mut self.controllers[controller];
        let fences = if forgets { Fences::default() } else { it.renewals.fences().clone() };
        let now = if is_unaware { Timestamp(0) } else { it.uptime_clock(self.now) };
        it.renewals = Renewals::new(fences, now);
    }

    /// Injects one of the faults that only runs with fast failover have.
    pub fn inject_failover_fault(&mut self, machine: usize) {
        let controller = self.rng.below(self.controllers.len() as u64) as usize;
        match self.rng.below(14) {
            0..5 => {
                self.cover("contact with one controller");
                self.machines[machine].cut = Partition::AllBut(controller);
                let length = self.rng.between(20 * SECOND, 5 * MINUTE);
                self.after(length, SimEvent::Heal(machine));
                match self.rng.below(4) {
                    0 => self.change_membership(controller as u64),
                    1 => self.transfer_often(),
                    _ => self.restart_follower_soon(controller),
                }
            }
            5 => self.change_membership(controller as u64),
            6 => self.stop_controllers(controller),
            7 => self.stop_controllers(usize::MAX),
            8..11 => self.isolate_follower(controller, machine),
            11 => self.transfer_often(),
            _ => self.fail_host(machine),
        }
    }

    /// Cuts a follower off from the other controllers. At about the same time, or once it has been dropped from the renewers, a
    /// machine reaches only that follower.
    fn isolate_follower(&mut self, controller: usize, machine: usize) {
        let it = &self.controllers[controller];
        if !it.up || it.lead.is_some() || it.isolated || !self.may_lose_one() {
            return;
        }
        self.cover("follower cut off");
        self.controllers[controller].isolated = true;
        let (delay, length) = (self.rng.below(12 * SECOND), self.rng.between(MINUTE, 4 * MINUTE));
        let cut = FailoverEvent::Cut(machine, Partition::AllBut(controller));
        self.after(delay, SimEvent::Failover(cut));
        self.after(length, SimEvent::Heal(machine));
        self.after(length, SimEvent::Failover(FailoverEvent::Rejoin(controller)));
        if self.rng.one_in(2) {
            self.transfer_often();
        }
    }

    fn transfer_often(&mut self) {
        self.cover("frequent leader changes");
        let (delay, more) = (self.rng.below(30 * SECOND), self.rng.below(8));
        self.after(delay, SimEvent::Failover(FailoverEvent::Transfer(more)));
    }

    /// Elects another leader. The old one steps down at once.
    pub fn transfer_leadership(&mut self) {
        let (Some(old), term) = (self.log.leader, self.log.term) else { return };
        let able = self.controllers.iter().filter(|it| it.up && !it.isolated).count();
        let it = &self.controllers[old];
        if it.leads(term) && !it.isolated && able > (self.controllers.len() / 2).max(1) {
            self.elect();
            self.step_down(old, term);
        }
    }

    /// Removes a follower from the voters, or adds it again.
    fn change_membership(&mut self, controller: u64) {
        let all = self.controllers.len();
        let voters = &mut self.failover.as_mut().expect("the run uses fast failover").voters;
        if !voters.insert(controller) && voters.len() == all && all > 1 {
            voters.remove(&controller);
        }
        self.cover("membership change");
    }

    fn restart_follower_soon(&mut self, controller: usize) {
        let delay = self.rng.between(SECOND, 40 * SECOND);
        self.after(delay, SimEvent::FollowerFails(controller));
    }

    /// Cuts the power of a machine, and of the controller on it, for several minutes.
    fn fail_host(&mut self, machine: usize) {
        let hosts = self.failover.as_ref().map_or(0, |it| it.hosts.min(self.controllers.len()));
        if self.machines[machine].up && machine < hosts {
            self.cover("controller's machine down");
            let downtime = self.rng.between(MINUTE, 4 * MINUTE);
            self.crash_machine(machine);
            self.after(downtime, SimEvent::Boot(machine));
            self.stop_follower(machine, downtime);
        }
    }

    /// Stops all controllers except the follower `spared`, for up to three minutes.
    fn stop_controllers(&mut self, spared: usize) {
        let is_settled =
            self.log.leader.is_some_and(|it| self.controllers[it].leads(self.log.term));
        if !is_settled || self.controllers.iter().any(|it| !it.up || it.isolated) {
            return;
        }
        self.cover(if spared == usize::MAX { "total outage" } else { "quorum lost" });
        let downtime = self.rng.between(10 * SECOND, 3 * MINUTE);
        for number in 0..self.controllers.len() {
            if number != spared || self.controllers[number].lead.is_some() {
                self.crash_controller(number);
                self.after(downtime, SimEvent::ControllerBack(number));
            }
        }
        self.after(downtime, SimEvent::Elect);
    }

    /// Makes the attempts that have a run lease, one node and no time limit run for `length` more, and returns them.
    pub fn prolong_leased_attempts(&mut self, length: Time) -> Vec<(usize, AttemptId)> {
        let mut prolonged = Vec::new();
        for (number, machine) in self.machines.iter_mut().enumerate() {
            for (attempt, process) in &mut machine.processes {
                let row = self.oracle.truth.live_attempt(*attempt);
                let is_plain = row.is_some_and(|it| it.parts.len() == 1 && it.stop.is_none());
                let is_free = process.time_limit.is_none() && process.stopping.is_none();
                if is_plain && is_free && process.run_lease.is_some() {
                    process.ends_at = self.now + length;
                    prolonged.push((number, *attempt));
                }
            }
        }
        prolonged
    }
}
