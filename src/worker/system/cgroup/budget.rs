//! How much of a machine's memory and processes its jobs get. The rest stays for the daemons and the system.

use std::{fs, io, path::Path};

use super::{
    group::{Kind, PIDS_MAX},
    parent::ParentCgroup,
};
use drigs_core::model::{Bytes, MilliCpus};

/// The limits of all jobs of a worker together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    memory: Bytes,
    /// Counts threads too.
    processes: u64,
    cpus: MilliCpus,
}

const MIN_RESERVED_MEMORY: Bytes = Bytes::from_mib(512);
const MAX_RESERVED_MEMORY: Bytes = Bytes::from_gib(4);
/// What even the smallest job can have, unless that is more than a quarter of the budget.
const MIN_PROCESSES: u64 = 2048;

/// Returns the memory that jobs do not get on a machine with `total`.
pub fn reserved_memory(total: Bytes) -> Bytes {
    Bytes(total.0 / 16).clamp(MIN_RESERVED_MEMORY, MAX_RESERVED_MEMORY).min(Bytes(total.0 / 4))
}

impl Budget {
    /// `parents` are the worker's own cgroups, whose ancestors can have limits.
    pub fn new(memory: Bytes, cpus: MilliCpus, parents: &[ParentCgroup]) -> Budget {
        let above = parents.iter().filter(|it| it.pids).flat_map(|it| it.dir.ancestors().skip(1));
        let kernel = ["pid_max", "threads-max"].map(|it| Path::new("/proc/sys/kernel").join(it));
        let limits = above.map(|it| it.join(PIDS_MAX)).chain(kernel);
        let total =
            limits.filter_map(|it| fs::read_to_string(it).ok()?.trim().parse::<u64>().ok()).min();
        // Without `/proc/sys`, the kernel's default for `pid_max` applies.
        Budget { memory, processes: total.unwrap_or(32_768) / 4 * 3, cpus }
    }

    /// Returns the limit on the processes of a job. It follows the job's share of the CPUs, so that several jobs at their limits
    /// still leave the others theirs.
    pub fn processes_of(self, cpus: MilliCpus) -> u64 {
        let share = self.processes * cpus.0.min(self.cpus.0) / self.cpus.0.max(1);
        share.max(MIN_PROCESSES.min(self.processes / 4))
    }
}

/// Sets the limits of the worker's cgroup `own`, or removes them.
pub fn apply(budget: Option<Budget>, own: &ParentCgroup) -> io::Result<()> {
    let is_unified = own.kind == Kind::Unified;
    if own.pids && is_unified && budget.is_some() {
        for dir in [own.dir.join(".."), own.dir.clone()] {
            fs::write(dir.join("cgroup.subtree_control"), "+pids")?;
        }
    }
    if own.pids && own.dir.join(PIDS_MAX).exists() {
        fs::write(
            own.dir.join(PIDS_MAX),
            budget.map_or(String::from("max"), |it| it.processes.to_string()),
        )?;
    }
    if own.memory {
        fs::write(
            own.dir.join(own.kind.memory_file()),
            own.kind.memory_text(budget.map(|it| it.memory.0)),
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_the_machine() {
        for (total, reserved) in [(1, 256), (2, 512), (8, 512), (32, 2048), (1024, 4096)] {
            assert_eq!(reserved_memory(Bytes::from_gib(total)), Bytes::from_mib(reserved));
        }
    }

    #[test]
    fn processes_follow_the_cpus() {
        for (processes, cores, limit) in
            [(320_000, 1, 10_000), (320_000, 32, 320_000), (24_576, 1, 2048), (400, 1, 100)]
        {
            let budget = Budget { memory: Bytes(0), processes, cpus: MilliCpus::from_cores(32) };
            assert_eq!(budget.processes_of(MilliCpus::from_cores(cores)), limit);
        }
    }
}
