//! Warns or stops the jobs that break a rule on GPUs or disks.

use tracing::warn;

use super::{EVICTION_GRACE, Runner};
use crate::agent::attempts::lifecycle::{self, Step};
use crate::agent::gpu::{guard::Verdict, idle::Observation};
use crate::data::attempt_dir::Intent;
use crate::system::clock::BootTime;
use drigs_core::model::{AttemptId, EndReason, Millis};

impl Runner {
    /// Records the jobs' GPU usage, and warns or stops jobs that use more VRAM than they were allocated. Runs after each GPU poll,
    /// even without a connection to the leader.
    pub async fn guard_vram(&mut self) {
        let tenants = self.attempts.tenants();
        self.metrics.on_gpu_poll(&tenants, &self.gpus.now());
        self.pressure.on_gpu_poll(&self.attempts, &self.gpus.now());
        let has_leak = self.gpus.has_leftovers(&tenants);
        self.cleaner.on_gpu_reading(self.supervisor.dir(), &self.builder.groups, has_leak);
        for (attempt, verdict) in self.gpus.guard(&tenants, self.attempts.is_reconciled()) {
            self.enforce(attempt, verdict, EndReason::VramLimit, EVICTION_GRACE).await;
        }
    }

    /// Warns or stops jobs whose GPUs stay idle. Runs after each GPU poll, but only during a session with the leader, so that an
    /// outage of the controllers ends no job.
    pub async fn guard_idle_gpus(&mut self) {
        let snapshot = self.gpus.now();
        let running = self.attempts.tenants().into_iter().filter(|tenant| tenant.shim.is_some());
        let assigned = running.filter_map(|tenant| self.attempts.assignment(tenant.attempt));
        let seen = Vec::from_iter(assigned.filter_map(|it| {
            let is_watched = !it.slice.gpus.is_empty()
                && self.attempts.stage(it.attempt).step() == Some(Step::Command);
            Some((it, snapshot.utilization_of(&it.slice.gpus).filter(|_| is_watched)?))
        }));
        let observations = Vec::from_iter(seen.iter().map(|(it, percents)| Observation {
            attempt: it.attempt,
            rule: it.idle_gpus,
            utilization: percents.iter().max().copied(),
        }));
        for (attempt, text) in self.unused_gpus.check(&seen, BootTime::now()) {
            self.attempts.add_warning(attempt, &text);
            self.append_notice(attempt, &text);
        }
        for (attempt, verdict) in self.idle_guard.check(observations, BootTime::now()) {
            self.enforce(attempt, verdict, EndReason::Timeout, Millis(u64::MAX)).await;
        }
    }

    /// Warns or stops a job that uses too much VRAM or disk, or leaves its GPUs idle, as `verdict` says. In both cases, writes an
    /// explanation to the job's output.
    pub(super) async fn enforce(
        &mut self,
        attempt: AttemptId,
        verdict: Verdict,
        reason: EndReason,
        max_grace: Millis,
    ) {
        match verdict {
            Verdict::Warn(text) => {
                warn!(%attempt, text);
                self.append_notice(attempt, &text);
            }
            Verdict::End(by) => {
                let grace = self.attempts.assignment(attempt).map(|it| it.spec.stop.grace);
                let grace = grace.unwrap_or(Millis(0)).min(max_grace);
                let intent = Intent { reason, by, notice: Millis(0), grace };
                self.send(attempt, lifecycle::Event::Enforce(intent)).await;
            }
        }
    }
}
