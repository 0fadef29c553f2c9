//! Lowers the memory limit of all jobs together while other processes use more than the machine's reserve.
//!
//! Before the kernel kills for a whole machine, it drops the code of every program from memory, which can stall the machine for minutes.

use std::{fs, path::PathBuf};

use crate::system::{
    cgroup::{Group, Kind},
    memory,
};
use drigs_core::model::Bytes;

#[derive(Default)]
pub struct Limit {
    /// The parent cgroup of all jobs, and its memory limit in bytes. `None` while the usual limit applies.
    lowered: Option<(PathBuf, Kind, u64)>,
}

#[derive(Clone, Copy)]
pub struct Machine {
    pub total: u64,
    /// The usual limit, if the cluster has protection.
    pub budget: Option<u64>,
    pub requested: u64,
}

/// The most that is left for the code of programs.
const MAX_MARGIN: Bytes = Bytes::from_mib(256);

impl Limit {
    pub fn lowered(&self) -> Option<u64> {
        self.lowered.as_ref().map(|it| it.2)
    }

    /// `groups` are the cgroups of the running jobs. A write that fails is repeated by the next call.
    pub fn update<'a>(&mut self, machine: Machine, mut groups: impl Iterator<Item = &'a Group>) {
        let wanted = machine.budget.and_then(|budget| {
            let (dir, kind, used) = groups.find_map(|it| {
                let dir = it.path.parent()?;
                Some((dir.to_owned(), it.kind, memory::charged(dir)?))
            })?;
            let available = memory::available(machine.total)? + memory::free_swap();
            // The jobs can grow or shrink between the readings.
            let used = used.min(memory::charged(&dir)?);
            let limit = choose(machine, used, available, self.lowered().unwrap_or(budget));
            (limit < budget).then_some((dir, kind, limit))
        });
        let Some((dir, kind, _)) = wanted.as_ref().or(self.lowered.as_ref()) else { return };
        let limit = wanted.as_ref().map(|it| it.2).or(machine.budget);
        if fs::write(dir.join(kind.memory_file()), kind.memory_text(limit)).is_ok() {
            self.lowered = wanted;
        }
    }
}

/// Returns the limit for jobs that hold `used`. It ends no job that does not grow, and leaves them what they have requested.
fn choose(machine: Machine, used: u64, available: u64, previous: u64) -> u64 {
    let margin = MAX_MARGIN.0.min(machine.total / 10);
    let least = previous.min(used + margin / 4).max(machine.requested);
    (used + available).saturating_sub(margin).max(least)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_jobs_stop_before_the_machine_is_full_and_steady_ones_keep_their_memory() {
        let machine = |requested| Machine { total: 1000, budget: None, requested };
        for outside in (0..800).step_by(50) {
            let (mut used, mut limit) = (0, 1000);
            while used < limit {
                limit = choose(machine(0), used, 1000 - outside - used, limit);
                used += 1;
            }
            assert_eq!(used, 900 - outside);
            assert!(choose(machine(0), used / 2, 0, limit) > used / 2);
            assert_eq!(choose(machine(950), used, 0, limit), 950);
            assert_eq!(choose(machine(0), used, 1000 - used, limit), 900);
        }
    }
}
