//! Raises the VRAM request of tasks that ran out of VRAM.

use std::sync::Arc;

use crate::level::OOM_CAUSES;
use crate::model::{
    Attempt, Bytes, EndReason, Ending, GpuGrant, GpuRequest, Job, JobId, JobSpec, Request, WorkerId,
};
use crate::state::State;

/// The VRAM that a task needs for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    Unchanged,
    /// The next attempt requests this much VRAM per GPU.
    More(Bytes),
    /// No suitable GPU has more VRAM than the failed attempt had.
    Unsatisfiable,
}

impl State {
    pub(super) fn demand_after(
        &self,
        ending: &Ending,
        attempt: &Attempt,
        spec: &JobSpec,
    ) -> Demand {
        let is_oom = matches!(ending.reason, EndReason::OutOfMemoryGpu | EndReason::VramLimit);
        let is_own = is_oom && !ending.blameless && self.counters.feature_level >= OOM_CAUSES;
        let Some(percent) = spec.retry.vram_percent.filter(|_| is_own) else {
            return Demand::Unchanged;
        };
        let grants = attempt.parts.iter().flat_map(|part| {
            part.slice.gpus.iter().map(|grant| self.vram_of(part.slice.worker, grant))
        });
        let Some(granted) = grants.flatten().min() else { return Demand::Unchanged };
        let any_size = GpuRequest { memory: None, ..spec.request.gpus.clone() };
        let gpus = self.workers.iter().flat_map(|(_, worker)| &worker.gpus);
        let largest = gpus.filter(|gpu| any_size.suits(gpu)).map(|gpu| gpu.memory).max();
        let wanted =
            Bytes(granted.0.saturating_mul(percent.into()) / 100).min(largest.unwrap_or_default());
        if wanted > granted { Demand::More(wanted) } else { Demand::Unsatisfiable }
    }

    /// Returns how much VRAM an attempt was allocated on one GPU: its share of a shared GPU, or else the GPU's total VRAM. Returns
    /// `None` if the attempt had the whole GPU and that GPU is no longer registered.
    fn vram_of(&self, worker: WorkerId, grant: &GpuGrant) -> Option<Bytes> {
        let gpu = || self.workers.get(&worker)?.gpu(&grant.gpu);
        grant.share.or_else(|| gpu().map(|gpu| gpu.memory))
    }

    /// Raises the VRAM request of all of a job's tasks after one of them ran out of VRAM, because the others probably need as much.
    pub(super) fn raise_vram(&mut self, id: JobId, memory: Bytes) {
        let job = self.jobs.get(&id).expect("a task's job is in memory");
        let request = &job.spec.request;
        if request.gpus.memory.is_some_and(|current| current >= memory) {
            return;
        }
        let gpus = GpuRequest { memory: Some(memory), ..request.gpus.clone() };
        let request = Request { gpus, ..request.clone() };
        let spec = Arc::new(JobSpec { request, ..(*job.spec).clone() });
        self.put_job(id, Job { spec, ..job.clone() });
    }
}
