//! Tracks the GPU inventory that the worker has reported to the controllers.

use crate::system::gpu::GpuSnapshot;
use drigs_core::model::{Gpu, GpuHealth};

/// Tracks which GPUs this worker has reported in its current session with the leader.
#[derive(Debug)]
pub struct ReportedGpus {
    first: GpuSnapshot,
    /// Whether the GPUs have changed since the worker registered. From then on, every status report repeats the GPU list, in case
    /// the leader failed to save an earlier one.
    has_changed: bool,
}

impl ReportedGpus {
    pub fn new(first: GpuSnapshot) -> Self {
        ReportedGpus { first, has_changed: false }
    }

    /// Returns the state of the GPUs as the worker reported it when it registered.
    pub fn first(&self) -> &GpuSnapshot {
        &self.first
    }

    /// Returns the GPU list for the worker's next status report, or `None` if the GPUs have not changed since the worker
    /// registered.
    pub fn update(&mut self, gpus: &[Gpu]) -> Option<Vec<Gpu>> {
        self.has_changed |= self.first.gpus != gpus;
        self.has_changed.then(|| gpus.to_vec())
    }

    /// Whether the set of GPUs, their topology or the driver has changed since the worker registered, in which case it must register again. A
    /// change in health alone does not count.
    pub fn is_outdated(&self, snapshot: &GpuSnapshot) -> bool {
        let card = |gpu: &Gpu| Gpu { health: GpuHealth::Healthy, ..gpu.clone() };
        self.first.topology != snapshot.topology
            || self.first.cuda != snapshot.cuda
            || !self.first.gpus.iter().map(card).eq(snapshot.gpus.iter().map(card))
    }
}
