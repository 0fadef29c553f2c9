//! Wrong clocks at boot, long shutdowns and late copies of requests, with one to three controllers and fast failover.

use drigs_controller::workers::failover::{Fences, Renewals};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::Timestamp;
use drigs_core::state::{Batch, Command};

use super::cluster::{Origin, WALL};
use super::planted::Plant;
use super::world::{HOUR, SECOND, SimEvent, Time, World};

/// What all controllers' wall clocks show beyond the simulated time.
#[derive(Clone, Copy, Default)]
pub struct WallClocks {
    pub shutdowns: Time,
    pub error: Time,
}

#[derive(Debug)]
pub enum TimeEvent {
    ClocksCorrected,
    /// The leader compares its time with the wall clocks and the state. This repeats.
    Check,
    LateCopy(usize),
}

const DAY: Time = 24 * HOUR;
/// The controllers' clocks differ by up to two hours without any fault.
const MAX_SKEW: Time = 3 * HOUR;

impl World {
    /// Call this before the run starts.
    pub fn with_time_faults(mut self, controllers: usize) -> World {
        self.controllers.truncate(controllers);
        self.wall_clocks = Some(WallClocks::default());
        let commands = vec![Command::RaiseFeatureLevel { level: FEATURE_LEVEL }];
        self.append(Batch { at: Timestamp(WALL - HOUR), commands });
        self.after(SECOND, SimEvent::Time(TimeEvent::Check));
        self.with_failover()
    }

    /// Restarts all controllers at a later date. If that date is wrong, the workers keep running, and one more fault follows.
    pub fn inject_time_fault(&mut self, machine: usize) {
        let Some(mut clocks) = self.wall_clocks.filter(|it| it.error == 0) else { return };
        if self.controllers.iter().any(|it| !it.up || it.isolated) {
            return;
        }
        let length = self.rng.pick(&[7 * HOUR, 40 * DAY, 4000 * DAY]);
        let downtime = self.rng.between(SECOND, 10 * SECOND);
        if self.rng.one_in(4) {
            self.cover("long shutdown");
            clocks.shutdowns += length;
            (0..self.machines.len()).for_each(|number| self.restart_machine(number));
        } else {
            self.cover("wrong clock");
            clocks.error = length;
            let duration = downtime + self.rng.between(SECOND, 90 * SECOND);
            self.after(duration, SimEvent::Time(TimeEvent::ClocksCorrected));
            self.inject_failover_fault(machine);
        }
        self.wall_clocks = Some(clocks);
        for number in 0..self.controllers.len() {
            self.crash_controller(number);
            self.after(downtime, SimEvent::ControllerBack(number));
        }
        self.after(downtime, SimEvent::Elect);
    }

    pub fn on_time_event(&mut self, event: TimeEvent) {
        match event {
            TimeEvent::ClocksCorrected => self.wall_clocks.iter_mut().for_each(|it| it.error = 0),
            TimeEvent::Check => {
                self.after(SECOND, SimEvent::Time(TimeEvent::Check));
                self.log.leader.into_iter().for_each(|leader| self.follow_clocks(leader));
            }
            TimeEvent::LateCopy(request) => {
                self.log.leader.into_iter().for_each(|leader| self.deliver_request(request, leader))
            }
        }
    }

    /// Returns how far the wall clocks are ahead of the simulated time.
    pub fn wall_offset(&self) -> Time {
        self.wall_clocks.map_or(0, |it| it.shutdowns + it.error)
    }

    pub fn check_time_has_returned(&self) {
        let ahead =
            self.oracle.truth.counters.now.since(Timestamp(WALL + self.now + self.wall_offset()));
        assert!(
            self.wall_clocks.is_none() || ahead.0 <= 2 * MAX_SKEW,
            "cluster time stays {ahead} ahead"
        );
    }

    /// Does the work of `leadership::time`. Until the leader notices that the time went back, it decides with its old time.
    fn follow_clocks(&mut self, leader: usize) {
        let (it, term) = (&self.controllers[leader], self.log.term);
        let Some(lead) = it.lead.as_ref().filter(|_| it.leads(term) && !it.isolated) else {
            return;
        };
        let to = Timestamp(it.uptime_clock(self.now).0 + self.wall_offset());
        if it.state.counters.time_shifts.set_back > lead.set_back {
            self.restart_leadership(leader);
        } else if it.time(self.now).since(to).0 > MAX_SKEW && !self.has(Plant::TimeStaysAhead) {
            self.propose(leader, vec![Command::SetTimeBack { to }], Origin::Decision);
        }
    }

    fn restart_leadership(&mut self, leader: usize) {
        if self.has(Plant::FencesGoWithTheWrongTime) {
            for it in &mut self.controllers {
                it.renewals = Renewals::new(Fences::default(), Timestamp(0));
            }
        }
        if self.has(Plant::LeasesKeepTheWrongTime) {
            let offset = self.wall_offset();
            return self.controllers[leader].set_time(self.now, offset);
        }
        self.step_down(leader, self.log.term);
        self.log.leader = None;
        self.elect();
    }
}
