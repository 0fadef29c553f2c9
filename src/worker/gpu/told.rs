//! Tracks the GPU inventory that the worker has reported to the controllers.

use super::Sight;
use crate::model::{Gpu, GpuHealth};

/// The GPUs reported in the current session with the leader.
#[derive(Debug)]
pub struct Told {
    first: Sight,
    /// Whether the GPUs have changed since registration. Every later report then lists them, in case one is not committed.
    amended: bool,
}

impl Told {
    pub fn new(first: Sight) -> Self {
        Told { first, amended: false }
    }

    /// Returns the snapshot that was sent with the registration.
    pub fn first(&self) -> &Sight {
        &self.first
    }

    /// Returns the GPUs to include in the next report, or `None` if they have not changed since registration.
    pub fn news(&mut self, gpus: &[Gpu]) -> Option<Vec<Gpu>> {
        self.amended |= self.first.gpus != gpus;
        self.amended.then(|| gpus.to_vec())
    }

    /// Whether the inventory or topology has changed, not only GPU health. The worker must then register again.
    pub fn is_outdated(&self, seen: &Sight) -> bool {
        let card = |gpu: &Gpu| Gpu { health: GpuHealth::Healthy, ..gpu.clone() };
        self.first.topology != seen.topology
            || !self.first.gpus.iter().map(card).eq(seen.gpus.iter().map(card))
    }
}
