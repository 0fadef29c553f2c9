//! Random fault injection and repair.

use drigs_core::model::{LostAfter, Millis};

use super::cluster::Controller;
use super::planted::Plant;
use super::world::{HOUR, MINUTE, Partition, SECOND, SimEvent, Time, World};

impl World {
    pub fn inject_fault(&mut self) {
        if self.faults_stopped {
            return;
        }
        let pause = self.rng.between(SECOND, 40 * SECOND);
        self.after(pause, SimEvent::Fault);
        let machine = self.rng.below(self.machines.len() as u64) as usize;
        if self.wall_clocks.is_some() && self.rng.one_in(3) {
            return self.inject_time_fault(machine);
        }
        if self.failover.is_some() && self.rng.one_in(3) {
            return self.inject_failover_fault(machine);
        }
        if self.has_data && self.rng.one_in(8) {
            return self.change_foreign_files(machine);
        }
        match self.rng.below(16) {
            0..4 => self.fail_leader(),
            4 => self.fail_follower(),
            5..8 => {
                let cut = self.rng.pick(&[
                    Partition::All,
                    Partition::All,
                    Partition::Up,
                    Partition::Down,
                ]);
                self.partition_machine(machine, cut);
            }
            8..11 => self.crash_agent(machine),
            11..13 => self.restart_machine(machine),
            13 => self.lose_machine(machine),
            14 => self.randomize_gpu_health(machine),
            _ => self.skew_clocks(machine),
        }
    }

    /// Returns whether a majority remains if one more controller fails.
    pub fn may_lose_one(&self) -> bool {
        let able = |it: &&Controller| it.up && !it.isolated;
        let alive = self.controllers.iter().filter(able).count();
        alive.saturating_sub(1) > self.controllers.len() / 2
    }

    fn fail_leader(&mut self) {
        let settled = self.log.leader.is_some_and(|it| self.controllers[it].leads(self.log.term));
        if settled && self.may_lose_one() {
            self.depose();
        }
    }

    fn fail_follower(&mut self) {
        let number = self.rng.below(self.controllers.len() as u64) as usize;
        let it = &self.controllers[number];
        if it.up && it.lead.is_none() && !it.isolated && self.may_lose_one() {
            self.crash_controller(number);
            let downtime = self.rng.between(SECOND, 60 * SECOND);
            self.after(downtime, SimEvent::ControllerBack(number));
        }
    }

    /// Stops a controller for `downtime`, if it is a follower and the others keep a quorum.
    pub fn stop_follower(&mut self, number: usize, downtime: Time) {
        let it = &self.controllers[number];
        let is_follower = it.up && it.lead.is_none() && !it.isolated;
        if is_follower && self.may_lose_one() && !self.faults_stopped {
            self.crash_controller(number);
            self.after(downtime, SimEvent::ControllerBack(number));
        }
    }

    pub fn restart_machine(&mut self, number: usize) {
        if self.machines[number].up {
            self.cover("reboot");
            self.crash_machine(number);
            let downtime = match self.rng.one_in(4) {
                true => self.rng.between(MINUTE, 5 * MINUTE),
                false => self.rng.between(SECOND, 40 * SECOND),
            };
            self.after(downtime, SimEvent::Boot(number));
        }
    }

    fn lose_machine(&mut self, number: usize) {
        let lost = self.machines.iter().filter(|machine| machine.lost).count();
        if lost == 0 && number >= 3 {
            self.cover("machine lost");
            self.crash_machine(number);
            self.machines[number].lost = true;
        }
    }

    /// Steps a controller's wall clock or pauses a worker's clock, if the matching fault is planted.
    fn skew_clocks(&mut self, number: usize) {
        if self.has(Plant::LeaseByTheWallClock) {
            let controller = self.rng.below(self.controllers.len() as u64) as usize;
            self.controllers[controller].wall_steps += HOUR;
        }
        if self.has(Plant::WorkerClockStandsStill) {
            let slept = self.rng.between(SECOND, 3 * MINUTE);
            let it = &mut self.machines[number];
            it.slept += slept.min(it.time(self.now));
        }
    }

    /// Stops all controllers for `length`. Asserts that attempts with a longer `lost_after` survive, and returns their number.
    pub fn outage(&mut self, length: Time) -> usize {
        let enough = LostAfter::After(Millis(length + 15 * MINUTE));
        let mut survivors = Vec::new();
        for (number, machine) in self.machines.iter_mut().enumerate() {
            for (attempt, process) in &mut machine.processes {
                // Gangs are excluded, since a part ends when any other part does.
                let job = self.oracle.truth.jobs.get(&attempt.task.job);
                let is_alone = job.is_some_and(|job| job.spec.nodes() == 1);
                let is_free = process.time_limit.is_none() && process.stopping.is_none();
                if is_alone && is_free && self.lease.effective(process.lost_after) >= enough {
                    process.ends_at = self.now + length + 30 * MINUTE;
                    survivors.push((number, *attempt));
                }
            }
        }
        for number in 0..self.controllers.len() {
            self.crash_controller(number);
        }
        self.run_until(self.now + length);
        for number in 0..self.controllers.len() {
            let delay = self.rng.between(1, 5 * SECOND);
            self.after(delay, SimEvent::ControllerBack(number));
        }
        self.after(SECOND, SimEvent::Elect);
        self.run_until(self.now + 5 * MINUTE);
        for (number, attempt) in &survivors {
            let process = self.machines[*number].processes.get(attempt);
            assert!(
                process.is_some_and(|it| it.stopping.is_none()),
                "{attempt} on machine {number} was ended by an outage"
            );
        }
        survivors.len()
    }

    /// Stops injecting faults and repairs everything except lost machines.
    pub fn stop_faults(&mut self) {
        self.faults_stopped = true;
        self.note(|| String::from("fault injection stops"));
        for number in 0..self.controllers.len() {
            let term = self.controllers[number].lead.as_ref().map(|lead| lead.term);
            // A leader's partition ends when it steps down, which a leader that has crashed never does.
            self.controllers[number].isolated &= term.is_some();
            match term {
                Some(term) if term != self.log.term => self.step_down(number, term),
                _ => self.after(0, SimEvent::ControllerBack(number)),
            }
        }
        for number in 0..self.machines.len() {
            self.machines[number].cut = Partition::Nothing;
            self.randomize_gpu_health(number);
            self.after(1, SimEvent::Boot(number));
            self.after(2, SimEvent::AgentStarts(number));
        }
        self.unblock_jobs();
    }
}
