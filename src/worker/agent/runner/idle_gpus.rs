//! Finds the running jobs that leave all or some of their GPUs idle.

use crate::agent::attempts::{Attempts, lifecycle::Step};
use crate::agent::gpu::{
    guard::Verdict,
    idle::{IdleGuard, Observation},
    unused::UnusedGpus,
};
use crate::system::{clock::BootTime, gpu::GpuSnapshot};
use drigs_core::model::AttemptId;

#[derive(Default)]
pub struct IdleGpus {
    guard: IdleGuard,
    unused: UnusedGpus,
}

impl IdleGpus {
    /// Warns the attempts that use only some of their GPUs, also through `append_notice`. Returns the verdicts on those that use none.
    pub fn check(
        &mut self,
        attempts: &mut Attempts,
        snapshot: &GpuSnapshot,
        append_notice: &dyn Fn(AttemptId, &str),
    ) -> Vec<(AttemptId, Verdict)> {
        let running = attempts.tenants().into_iter().filter(|tenant| tenant.shim.is_some());
        let assigned = running.filter_map(|tenant| attempts.assignment(tenant.attempt));
        let seen = Vec::from_iter(assigned.filter_map(|it| {
            let is_watched = !it.slice.gpus.is_empty()
                && attempts.stage(it.attempt).step() == Some(Step::Command);
            Some((it, snapshot.utilization_of(&it.slice.gpus).filter(|_| is_watched)?))
        }));
        let observations = Vec::from_iter(seen.iter().map(|(it, percents)| Observation {
            attempt: it.attempt,
            rule: it.idle_gpus,
            utilization: percents.iter().max().copied(),
        }));
        for (attempt, text) in self.unused.check(&seen, BootTime::now()) {
            attempts.add_warning(attempt, &text);
            append_notice(attempt, &text);
        }
        self.guard.check(observations, BootTime::now())
    }
}
