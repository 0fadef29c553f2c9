//! What the agent does for jobs with GPUs: it keeps them to their shares, and finds out whose fault their ends were.

use tracing::warn;

use super::{Agent, Entry};
use crate::{
    model::{Assignment, AttemptId, EndReason, Ending, Millis},
    worker::{
        attempt_dir::{Exit, Intent},
        clock::BootTime,
        driver::gpu_env::Visibility,
        gpu::{
            GpuSnapshot,
            guard::{Mode, Tenant, Verdict},
        },
        supervisor::Events,
    },
};

/// From the signal to SIGKILL.
const EVICTION_GRACE: Millis = Millis::from_secs(5);
/// Longer than whoever ends an attempt has for it.
const HURRIED_FOR: Millis = Millis::from_secs(20);

impl Agent {
    /// What lives here, with the GPUs that it was given.
    fn tenant(&self, order: &Assignment) -> Option<Tenant> {
        let entry = self.attempts.get(&order.attempt).filter(|entry| entry.outcome.is_none())?;
        Some(Tenant {
            attempt: order.attempt,
            gpus: order.slice.gpus.clone(),
            nonce: entry.nonce.clone(),
            shim: entry.shim,
        })
    }

    /// Whether nothing lives here but what the orders of this session name.
    pub(super) fn is_settled(&self) -> bool {
        let lives = self.attempts.iter().filter(|(_, entry)| entry.outcome.is_none());
        let ordered = |attempt| self.orders.iter().any(|order| order.attempt == attempt);
        self.ordered && lives.into_iter().all(|(attempt, _)| ordered(*attempt))
    }

    /// Nothing of a card is offered while an attempt lives on what it was before.
    pub(super) fn offered_gpus(&self) -> GpuSnapshot {
        let living = self.attempts.iter().filter(|(_, entry)| entry.outcome.is_none());
        self.gpus.offer(
            living.flat_map(|(attempt, entry)| entry.held.gpus.iter().map(|gpu| (*attempt, gpu))),
        )
    }

    /// Restricts an attempt to its `gpus` where possible, and returns their indices inside the job (`None` for UUIDs).
    pub(super) fn assign_gpus(&self, order: &Assignment, gpus: &[String]) -> Option<Vec<u32>> {
        let seen = self.gpus.now();
        let minors = seen.minors_of(gpus).filter(|_| self.config.vram_guard == Mode::Enforce);
        let is_restricted = order.spec.uses_container()
            || minors.is_some_and(|minors| self.groups.restrict_gpus(order.attempt, &minors));
        let visible = if is_restricted { Visibility::OwnGpus } else { Visibility::AllGpus };
        self.config.gpu_ids.indices(gpus, &seen, visible)
    }

    /// How it ended, unless its GPUs have to be looked at first.
    pub(super) fn release_gpus(&mut self, attempt: AttemptId, exit: &Exit) -> Option<Ending> {
        let order = self.orders.iter().find(|order| order.attempt == attempt);
        match order.and_then(|order| self.tenant(order)) {
            Some(tenant) => self.gpus.release(tenant, exit),
            None => Some(exit.to_ending()),
        }
    }

    /// Attempts that failed with a GPU, once it is known whether that was its fault.
    pub(super) async fn end_judged(&mut self, events: &mut Events) {
        let judged = self.gpus.take_outcomes();
        if !judged.is_empty() {
            judged.into_iter().for_each(|(attempt, ending)| self.end(attempt, Some(ending)));
            self.take_turns(events).await;
        }
    }

    /// Sees to it that jobs keep to their shares of VRAM, whether or not a leader is heard.
    pub(super) async fn guard_vram(&mut self) {
        let tenants: Vec<Tenant> =
            self.orders.iter().filter_map(|order| self.tenant(order)).collect();
        self.clear_gpus(&tenants);
        let are_all = self.is_settled();
        for (attempt, verdict) in self.gpus.guard(&tenants, are_all) {
            match verdict {
                Verdict::Warn(text) => {
                    warn!(%attempt, text);
                    self.remark(attempt, &text);
                }
                Verdict::End(why) => self.evict(attempt, why).await,
            }
        }
    }

    /// What has outlived its job and its supervisor holds VRAM that others wait for. Whoever is still there after so long is
    /// of another worker, or can not be ended: then it is looked for as seldom as everything else.
    fn clear_gpus(&mut self, tenants: &[Tenant]) {
        let now = BootTime::now();
        let since = self.leftovers_since.unwrap_or(now);
        self.leftovers_since = self.gpus.has_leftovers(tenants).then_some(since);
        if self.leftovers_since.is_some() && now.since(since) < HURRIED_FOR {
            self.sweep();
        }
    }

    /// What it has taken is needed by others, so it gets less time than its spec says.
    async fn evict(&mut self, attempt: AttemptId, why: String) {
        let is_stopping = |entry: &Entry| entry.stopping;
        if self.attempts.get(&attempt).is_none_or(is_stopping) {
            return;
        }
        self.remark(attempt, &format!("stopping this job: {why}"));
        let order = self.orders.iter().find(|order| order.attempt == attempt);
        let grace = order.map_or(Millis(0), |order| order.spec.stop.grace.min(EVICTION_GRACE));
        self.stop_with(
            attempt,
            Intent { reason: EndReason::VramLimit, by: why, notice: Millis(0), grace },
        )
        .await;
    }

    /// Says something where its user looks.
    fn remark(&self, attempt: AttemptId, text: &str) {
        if let Err(error) = self.supervisor.dir().attempt(attempt).append_notice(text) {
            warn!(%attempt, %error, "cannot append a notice to the job's output");
        }
    }
}
