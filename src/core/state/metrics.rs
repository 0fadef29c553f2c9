//! Builds each attempt's resource usage record, from what it was allocated and what its worker measured. The records are only for
//! reports: scheduling does not use them, and replicas leave them out when they compare their state.

use crate::level::SHARED_CLUSTER_LEVEL;
use crate::model::{Attempt, AttemptId, AttemptUsage, Metrics, PhaseTimes, Timestamp, WorkerId};
use crate::state::{State, usage::allocations};

impl State {
    /// Returns an attempt's allocated resources and measured usage on one node up to `now`, or `None` if it has not started.
    pub fn attempt_usage(
        &self,
        id: AttemptId,
        attempt: &Attempt,
        node: usize,
        metrics: Metrics,
        now: Timestamp,
    ) -> Option<AttemptUsage> {
        let started_at = attempt.started_at?;
        let (slice, from, to) = allocations(attempt, now).nth(node)?;
        let allocated = self.slice_usage(slice, to.since(from), false);
        let worker = self.workers.get(&slice.worker);
        Some(AttemptUsage {
            attempt: id,
            node: node as u32,
            worker: worker.map_or_else(|| slice.worker.to_string(), |it| it.name.to_string()),
            started_at,
            ended_at: attempt.parts[node].ending().map(|ending| ending.at),
            gpu_hours_asked: allocated.gpu_hours_asked,
            cpu_hours: allocated.cpu_hours,
            summary: metrics.summary,
            series: metrics.series,
            phases: PhaseTimes::default(),
        })
    }

    /// Buffers the resource usage of an attempt that has just ended on `worker`, to be written to the database.
    pub(super) fn record_metrics(
        &mut self,
        id: AttemptId,
        attempt: &Attempt,
        worker: WorkerId,
        metrics: Metrics,
        phases: PhaseTimes,
    ) {
        if self.counters.feature_level < SHARED_CLUSTER_LEVEL {
            return;
        }
        let node = attempt.parts.iter().position(|part| part.slice.worker == worker);
        let usage =
            node.and_then(|it| self.attempt_usage(id, attempt, it, metrics, self.counters.now));
        self.new_attempt_usage.extend(usage.map(|it| AttemptUsage { phases, ..it }));
    }
}
