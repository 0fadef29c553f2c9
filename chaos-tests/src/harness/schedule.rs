//! The fault schedule, determined by the seed. Targets, such as the leader, are resolved at injection time.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::catalog::{Lane, Nemesis};

/// One scheduled fault.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedFault {
    pub nemesis: Nemesis,
    /// Pause before the fault.
    pub pause: Duration,
    /// Duration of the fault.
    pub duration: Duration,
    /// Seed for the nemesis's own random choices.
    pub seed: u64,
}

/// The endless sequence of faults in one lane.
pub struct Schedule {
    rng: StdRng,
    nemeses: Vec<Nemesis>,
    /// The nemeses left in the current round. A round runs each nemesis once in random order; rare ones skip some rounds.
    round: Vec<Nemesis>,
    rounds: usize,
    is_long: bool,
}

impl Schedule {
    /// Schedules those of `nemeses` that belong to `lane`. A long run has longer outages.
    pub fn new(seed: u64, lane: Lane, nemeses: &[Nemesis], is_long: bool) -> Self {
        let of_lane = |nemesis: &&Nemesis| nemesis.lane() == lane;
        Schedule {
            rng: StdRng::seed_from_u64(seed ^ ((lane as u64 + 1) << 32)),
            nemeses: nemeses.iter().filter(of_lane).copied().collect(),
            round: Vec::new(),
            rounds: 0,
            is_long,
        }
    }
}

impl Iterator for Schedule {
    type Item = PlannedFault;

    /// Returns `None` if a round has no nemesis.
    fn next(&mut self) -> Option<PlannedFault> {
        if self.round.is_empty() {
            let of_round =
                |nemesis: &&Nemesis| self.rounds.is_multiple_of(nemesis.round_interval());
            self.round = self.nemeses.iter().filter(of_round).copied().collect();
            self.rounds += 1;
            self.round.shuffle(&mut self.rng);
        }
        let nemesis = self.round.pop()?;
        let between = |rng: &mut StdRng, (min, max): (u64, u64)| {
            Duration::from_millis(rng.random_range(min..=max))
        };
        Some(PlannedFault {
            nemesis,
            pause: between(&mut self.rng, nemesis.lane().pause_range()),
            duration: between(&mut self.rng, nemesis.duration_range(self.is_long)),
            seed: self.rng.random(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(seed: u64, lane: Lane) -> Vec<PlannedFault> {
        Schedule::new(seed, lane, &Nemesis::ALL, false).take(60).collect()
    }

    #[test]
    fn a_seed_gives_one_schedule() {
        for lane in Lane::ALL {
            assert_eq!(draw(7, lane), draw(7, lane));
            assert_ne!(draw(7, lane), draw(8, lane));
        }
    }

    #[test]
    fn every_nemesis_runs_once_per_round() {
        for lane in Lane::ALL {
            let of_lane = Nemesis::ALL.iter().filter(|nemesis| nemesis.lane() == lane);
            let mut wanted: Vec<Nemesis> = of_lane.copied().collect();
            let schedule = Schedule::new(3, lane, &Nemesis::ALL, false);
            let mut scheduled: Vec<Nemesis> =
                schedule.take(wanted.len()).map(|planned| planned.nemesis).collect();
            wanted.sort();
            scheduled.sort();
            assert_eq!(scheduled, wanted);
        }
    }

    #[test]
    fn a_long_outage_is_rare() {
        let nemeses = [Nemesis::Outage, Nemesis::KillLeader];
        let schedule = Schedule::new(1, Lane::Controllers, &nemeses, true);
        let scheduled: Vec<PlannedFault> = schedule.take(2 + 7 + 2).collect();
        let is_outage = |planned: &&PlannedFault| planned.nemesis == Nemesis::Outage;
        let outages: Vec<&PlannedFault> = scheduled.iter().filter(is_outage).collect();
        assert_eq!(outages.len(), 2, "in the first round and in the ninth");
        assert!(outages.iter().all(|planned| planned.duration >= Duration::from_secs(120)));
    }

    #[test]
    fn a_lane_without_nemeses_has_no_faults() {
        assert_eq!(Schedule::new(1, Lane::Workers, &[Nemesis::KillLeader], false).next(), None);
    }
}
