//! Decides who has filled a file system. No I/O.
//!
//! Each time that the free amount of a low file system has halved, the attempt that took the most of it is stopped, unless more went
//! elsewhere. So a job is never stopped for what it wrote earlier, or for what a job that has ended wrote.

use std::collections::{BTreeMap, BTreeSet};

use drigs_core::model::{AttemptId, Collect as _};

/// The free amount of one [resource](crate::system::space::Resource) at the start of the current *period*, and now.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauge {
    pub minimum: u64,
    pub before: u64,
    pub free: u64,
}

/// The sizes of the files that were written in a period.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written {
    pub created: u64,
    /// Older files. Their size is only an upper bound of their growth.
    pub changed: u64,
}

/// An attempt that took less than 1/N of the minimum is not stopped.
const NEGLIGIBLE_DIVISOR: u64 = 16;

impl Gauge {
    pub fn is_low(self) -> bool {
        self.free < self.minimum
    }

    pub fn has_halved(self) -> bool {
        self.is_low() && self.free <= self.before.min(self.minimum) / 2
    }

    pub fn lost(self) -> u64 {
        self.before.saturating_sub(self.free)
    }

    /// Chooses among the running attempts, each given with what it took in the period.
    pub fn victim(self, taken: &BTreeMap<AttemptId, u64>) -> Option<(AttemptId, u64)> {
        let elsewhere = self.lost().saturating_sub(taken.values().sum());
        let (attempt, most) = taken.iter().max_by_key(|(_, it)| **it)?;
        (*most > elsewhere.max(self.minimum / NEGLIGIBLE_DIVISOR)).then_some((*attempt, *most))
    }

    /// Returns the uids that may have taken a quarter of what was lost. Root writes on behalf of any job, and so is none of them.
    pub fn suspects(self, accounts: &BTreeMap<u32, Written>) -> BTreeSet<u32> {
        let least = (self.lost() / 4).max(self.minimum / NEGLIGIBLE_DIVISOR);
        accounts
            .iter()
            .filter(|(uid, it)| **uid != 0 && it.total() > least)
            .map(|(uid, _)| *uid)
            .into_set()
    }
}

impl Written {
    pub fn total(self) -> u64 {
        self.created + self.changed
    }

    /// Returns what an attempt with these files has taken. Of older files, and of the `shared` ones that any job of its account
    /// could have written, it counts no more than the bytes that the attempt's processes `wrote`.
    pub fn taken(self, shared: Written, wrote: u64) -> u64 {
        self.created.max(wrote.min(self.total() + shared.total()))
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    /// Whoever took most of the space is stopped if it still runs, and nobody else is.
    #[test]
    fn only_the_job_that_filled_the_disk_is_stopped() {
        let id = |job| format!("{job}.0.1").parse::<AttemptId>().unwrap();
        for seed in 0..5000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (large, none) = (rng.random_range(1000..100_000), Written::default());
            let own = [
                Written { created: large, changed: 0 },
                Written { created: 0, changed: 9 * large },
            ][rng.random_range(0..2)];
            let (own, home) = if rng.random() { (own, none) } else { (none, own) };
            let (mut taken, mut lost) = (BTreeMap::new(), large);
            for job in 2..rng.random_range(2..10) {
                let small = rng.random_range(0..100);
                let took = match rng.random_range(0..3) {
                    // It appends to a huge file; it shares the home; it writes much to another disk.
                    0 => Written { created: 0, changed: 1 << 40 }.taken(none, small),
                    1 => Written { created: small, changed: 0 }.taken(home, small),
                    _ => Written { created: small, changed: 0 }.taken(none, 1 << 40),
                };
                taken.insert(id(job), took);
                lost += small;
            }
            let gauge = Gauge { minimum: 1000, before: lost, free: 0 };
            assert!(gauge.has_halved());
            assert_eq!(gauge.victim(&taken), None, "seed {seed}: the job has ended");
            taken.insert(id(1), own.taken(home, large));
            assert_eq!(gauge.victim(&taken), Some((id(1), large)), "seed {seed}");
        }
    }

    #[test]
    fn a_file_system_without_a_number_of_inodes_is_never_low() {
        assert!(!Gauge::default().is_low() && !Gauge::default().has_halved());
    }
}
