//! The health, isolation and GPU usage that workers last reported to the leader. None of it is replicated.

use std::{collections::BTreeMap, sync::Arc};

use drigs_core::model::{
    Bytes, ForeignProgram, GpuUsage, GpuUuid, Isolation, Problem, ProblemKind, UserName, WorkerId,
};
use drigs_core::scheduler::{MeasuredMemory, MeasuredVram};

/// The latest report of each worker during one term.
#[derive(Clone, Debug, Default)]
pub struct Readings {
    /// Workers that cannot start jobs, with the reason that each reported.
    unhealthy: BTreeMap<WorkerId, String>,
    /// Latest GPU usage reported by each worker.
    usage: BTreeMap<WorkerId, Arc<[GpuUsage]>>,
    gpu_trouble: BTreeMap<WorkerId, String>,
    problems: BTreeMap<WorkerId, Arc<[Problem]>>,
    /// Rarely changed, and therefore shared between the snapshots of the leases.
    isolation: Arc<BTreeMap<WorkerId, Isolation>>,
    /// The measured VRAM use of each GPU, as input for the scheduler. It is rounded, so that small changes do not trigger
    /// rescheduling.
    vram: Arc<BTreeMap<GpuUuid, MeasuredVram>>,
    pub(crate) memory: Arc<BTreeMap<WorkerId, MeasuredMemory>>,
    /// See [`View::full_for`](drigs_core::scheduler::View::full_for).
    pub(crate) full_for: BTreeMap<UserName, BTreeMap<WorkerId, String>>,
}

/// VRAM measurements are rounded down to a multiple of this many bytes, so that small changes do not trigger rescheduling.
const VRAM_GRANULARITY: u64 = 64 << 20;

impl Readings {
    /// Records why `worker` cannot start jobs, or `None` if it is healthy.
    pub fn record_health(&mut self, worker: WorkerId, unhealthy: Option<String>) {
        match unhealthy {
            Some(reason) => self.unhealthy.insert(worker, reason),
            None => self.unhealthy.remove(&worker),
        };
    }

    pub fn unhealthy(&self) -> &BTreeMap<WorkerId, String> {
        &self.unhealthy
    }

    pub(crate) fn record_problems(&mut self, worker: WorkerId, problems: &[Problem]) {
        match problems {
            [] => self.problems.remove(&worker),
            _ => self.problems.insert(worker, problems.into()),
        };
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = (WorkerId, &Problem)> {
        self.problems.iter().flat_map(|(id, all)| all.iter().map(|it| (*id, it)))
    }

    /// Returns [`View::low_disk`](drigs_core::scheduler::View::low_disk).
    pub(crate) fn low_disk(&self) -> impl Iterator<Item = (WorkerId, &String)> {
        self.problems().filter(|(_, it)| it.is(ProblemKind::Disk)).map(|(id, it)| (id, &it.cause))
    }

    pub(crate) fn record_full_for(&mut self, worker: WorkerId, users: &[(UserName, String)]) {
        self.full_for.retain(|_, workers| {
            workers.remove(&worker);
            !workers.is_empty()
        });
        for (user, reason) in users {
            self.full_for.entry(user.clone()).or_default().insert(worker, reason.clone());
        }
    }

    pub(crate) fn record_memory(&mut self, worker: WorkerId, measured: MeasuredMemory) {
        if *self.memory.get(&worker).unwrap_or(&MeasuredMemory::default()) != measured {
            let all = Arc::make_mut(&mut self.memory);
            all.insert(worker, measured);
            all.retain(|_, it| *it != MeasuredMemory::default());
        }
    }

    /// Records which resource limits `worker` enforces on its jobs.
    pub fn record_isolation(&mut self, worker: WorkerId, isolation: Option<&Isolation>) {
        if let Some(isolation) = isolation.filter(|it| self.isolation.get(&worker) != Some(it)) {
            Arc::make_mut(&mut self.isolation).insert(worker, isolation.clone());
        }
    }

    pub fn isolation(&self, worker: WorkerId) -> Option<&Isolation> {
        self.isolation.get(&worker)
    }

    /// Records a worker's current GPU usage. `trouble` is the GPU driver error that the worker reported, if any; some of its GPUs
    /// may then be missing from the report.
    pub fn record_gpus(&mut self, worker: WorkerId, usage: &[GpuUsage], trouble: Option<&String>) {
        match trouble {
            Some(reason) => self.gpu_trouble.insert(worker, reason.clone()),
            None => self.gpu_trouble.remove(&worker),
        };
        let before = match usage.is_empty() {
            true => self.usage.remove(&worker),
            false => self.usage.insert(worker, usage.into()),
        };
        let before = before.as_deref().unwrap_or_default();
        // Most reports change nothing, which is cheaper to see here than by looking up each GPU among all of the cluster.
        let is_same = |(old, new): (&GpuUsage, &GpuUsage)| {
            old.gpu == new.gpu && measured(old) == measured(new)
        };
        if before.len() == usage.len() && before.iter().zip(usage).all(is_same) {
            return;
        }
        let unreported = before.iter().filter(|old| usage.iter().all(|new| new.gpu != old.gpu));
        let unreported = unreported.map(|old| (&old.gpu, MeasuredVram::default()));
        for (gpu, vram) in usage.iter().map(|usage| (&usage.gpu, measured(usage))).chain(unreported)
        {
            if self.vram.get(gpu).copied().unwrap_or_default() == vram {
                continue;
            }
            let all = Arc::make_mut(&mut self.vram);
            match vram == MeasuredVram::default() {
                true => all.remove(gpu),
                false => all.insert(gpu.clone(), vram),
            };
        }
    }

    pub fn usage(&self, worker: WorkerId) -> &[GpuUsage] {
        self.usage.get(&worker).map_or(&[], |usage| usage)
    }

    pub(crate) fn foreign_programs(&self) -> BTreeMap<GpuUuid, Vec<ForeignProgram>> {
        let all = self.usage.values().flat_map(|it| it.iter());
        let held = all.filter(|it| !it.foreign_programs.is_empty());
        held.map(|it| (it.gpu.clone(), it.foreign_programs.clone())).collect()
    }

    pub fn gpu_trouble(&self, worker: WorkerId) -> Option<&str> {
        self.gpu_trouble.get(&worker).map(String::as_str)
    }

    pub fn vram(&self) -> &Arc<BTreeMap<GpuUuid, MeasuredVram>> {
        &self.vram
    }
}

/// Converts a GPU's memory reading into the rounded-down amounts that the scheduler uses: VRAM used by DRIGS jobs, and by other
/// programs.
///
/// Memory whose owner is unknown is counted as used by jobs. It therefore affects scheduling only if the jobs' total then exceeds
/// the VRAM allocated to them.
fn measured(usage: &GpuUsage) -> MeasuredVram {
    let round_down = |bytes: Bytes| Bytes(bytes.0 / VRAM_GRANULARITY * VRAM_GRANULARITY);
    MeasuredVram {
        ours: round_down(usage.used - usage.foreign),
        others: round_down(usage.foreign),
        desktop: round_down(usage.desktop.min(usage.foreign)),
        reserved: Bytes::from_mib(usage.reserved.0 >> 20),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_vram_changes_do_not_reach_the_planner() {
        let mut readings = Readings::default();
        let gpu = GpuUuid::from("GPU-1");
        let mut report = |used: Option<Bytes>| {
            let usage = used.map(|used| GpuUsage {
                gpu: gpu.clone(),
                used,
                foreign: Bytes::from_gib(2),
                foreign_programs: Vec::new(),
                desktop: Bytes::from_gib(1),
                reserved: Bytes::from_mib(450),
                utilization: None,
                temperature: None,
                power: None,
                guard: None,
            });
            readings.record_gpus(WorkerId(1), usage.as_slice(), None);
            readings.vram().clone()
        };
        let first = report(Some(Bytes::from_gib(5)));
        let measured = MeasuredVram {
            ours: Bytes::from_gib(3),
            others: Bytes::from_gib(2),
            desktop: Bytes::from_gib(1),
            reserved: Bytes::from_mib(450),
        };
        assert_eq!(first.get(&gpu), Some(&measured));
        let second = report(Some(Bytes::from_gib(5) + Bytes::from_mib(1)));
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(report(Some(Bytes::from_gib(6)))[&gpu].ours, Bytes::from_gib(4));
        assert!(report(None).is_empty(), "the driver no longer reports the GPU");
    }
}
