//! The kinds of fault in a lab, and their seeded distribution over the labs of a run.

use clap::ValueEnum;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

/// A kind of fault. The README describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Nemesis {
    PowerCut,
    PowerCutLeader,
    PowerCutAll,
    Upgrade,
    UpgradePowerCut,
    UpgradeMissed,
    UpgradeCrash,
    Join,
    Leave,
    Reinstall,
    NewAddress,
    NewAddresses,
    FirewallLeader,
    FirewallFollower,
    FirewallSpare,
    FirewallBetweenVoters,
    VoterWithoutRoom,
    SpareWithoutRoom,
    Restore,
    RestoreTwice,
    RestoreBesideMajority,
    RecoverForgotten,
    RecoverContested,
    WrongClock,
    LongShutdown,
    LateCopies,
}

/// The faults of one lab.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Counts from 1.
    pub number: usize,
    pub seed: u64,
    /// The number of machines, if this is a small lab.
    pub small: Option<usize>,
    pub faults: Vec<Nemesis>,
}

impl Nemesis {
    pub fn name(self) -> String {
        self.to_possible_value().expect("clap skips no variant").get_name().to_owned()
    }

    pub fn is_for_small_labs(self) -> bool {
        matches!(self, Nemesis::WrongClock | Nemesis::LongShutdown | Nemesis::LateCopies)
    }

    fn can_raise_level(self) -> bool {
        matches!(self, Nemesis::Upgrade | Nemesis::UpgradePowerCut | Nemesis::UpgradeMissed)
    }
}

impl Plan {
    /// Returns the name of the lab's directory.
    pub fn name(&self) -> String {
        format!("{:03}", self.number)
    }

    /// Returns whether the lab starts one feature level below its program's, which its first fault then raises.
    pub fn raises_level(&self) -> bool {
        self.faults[0].can_raise_level()
    }

    pub fn needs_backups(&self) -> bool {
        use Nemesis::{Restore, RestoreBesideMajority, RestoreTwice};
        self.faults.iter().any(|it| matches!(it, Restore | RestoreTwice | RestoreBesideMajority))
    }
}

/// Distributes `faults` faults over labs, in rounds that have each of `nemeses` once. An empty list means all.
/// With `sizes`, the labs are small.
pub fn plans(
    seed: u64,
    nemeses: &[Nemesis],
    sizes: &[u8],
    faults: usize,
    per_lab: usize,
) -> Vec<Plan> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut round = if nemeses.is_empty() { Nemesis::value_variants() } else { nemeses }.to_vec();
    round.retain(|it| it.is_for_small_labs() != sizes.is_empty());
    let mut all = Vec::new();
    while all.len() < faults {
        round.shuffle(&mut rng);
        all.extend(&round);
    }
    let plan = |(number, faults): (usize, &[Nemesis])| {
        let mut faults = faults.to_vec();
        // Only a lab's first fault can raise the level.
        if let Some(upgrade) = faults.iter().position(|it| it.can_raise_level())
            && rng.random_bool(0.5)
        {
            faults.swap(0, upgrade);
        }
        let small = sizes.iter().cycle().nth(number - 1).map(|it| usize::from(*it));
        Plan { number, seed: rng.random(), small, faults }
    };
    (1..).zip(all[..faults].chunks(per_lab)).map(plan).collect()
}
