//! Explains placed tasks: those that are starting, running, stopping or on an unreachable worker.

use std::collections::BTreeSet;

use crate::scheduler::format::{MAX_LISTED, expected_time, more, names, relative_time};
use crate::{
    model::{
        Attempt, AttemptId, AttemptStage, Collect as _, Job, JobId, Link, LostAfter, Millis,
        PartStatus, StopReason, Task, Timestamp, Worker, WorkerId, counted,
    },
    scheduler::{Countdown, View, feasibility::Destinations, subqueue::retry_times},
    state::State,
};

/// Builds the explanation for the placed tasks of one job.
pub(super) struct Active<'a> {
    pub state: &'a State,
    pub view: &'a View,
    pub id: JobId,
    pub job: &'a Job,
}

impl Active<'_> {
    /// Describes the first few placed tasks of a job, or only the task `index`.
    pub fn describe(&self, index: Option<u32>) -> Vec<String> {
        let tasks = self.state.tasks_of(self.id);
        let tasks = tasks.filter(|(task, _)| index.is_none_or(|index| task.index == index));
        let active: Vec<_> = tasks.filter_map(|(id, row)| Some((*id, row.attempt()?))).collect();
        let lines = active.iter().take(MAX_LISTED).flat_map(|&(task, attempt)| {
            self.describe_attempt(AttemptId { task, number: attempt.number }, attempt)
        });
        lines.chain(more(active.len(), "scheduled or running")).collect()
    }

    fn describe_attempt(&self, id: AttemptId, attempt: &Attempt) -> Vec<String> {
        let (mut lines, mut reachable) = (Vec::new(), Vec::new());
        for part in attempt.parts.iter().filter(|part| part.is_live()) {
            match self.describe_lost(id, attempt, part.slice.worker) {
                Some(line) => lines.push(line),
                None => reachable.push(part),
            }
        }
        if reachable.is_empty() {
            return lines;
        }
        let now = self.view.now;
        let names = names(self.state, reachable.iter().map(|part| &part.slice.worker));
        let running = reachable.iter().any(|part| part.status == PartStatus::Running);
        let mut line = match (attempt.started_at.filter(|_| running), attempt.prefetched) {
            (Some(at), _) => {
                format!("{id} is running on {names}, started {}", relative_time(at, now))
            }
            (_, true) => format!("{id} is queued on {names} until an earlier task finishes"),
            _ => format!(
                "{id} is starting on {names}, scheduled {} ago",
                now.since(attempt.placed_at)
            ),
        };
        if reachable.iter().all(|part| !part.is_allocated()) {
            line += "; its command has ended, and its GPUs are free for other jobs";
        } else if attempt.stage() == Some(AttemptStage::Upload) {
            line += "; its command has ended";
        } else if let Some(end) = attempt.time_limit_at(&self.job.spec).filter(|_| running) {
            line += &format!(", reaches its time limit {}", expected_time(end.max(now), now));
        } else if let Some(limit) = self.job.spec.time_limit.filter(|_| running) {
            line += &format!("; its time limit of {limit} begins after its setup");
        }
        if let Some(stop) = attempt.stop {
            line += match stop {
                StopReason::User => "; stopping (cancelled)",
                StopReason::Preempted => "; stopping (preempted)",
                StopReason::Requeue if attempt.sleeps => "; stopping (going to sleep)",
                StopReason::Requeue => "; stopping (requeued)",
                StopReason::GangFailed => "; stopping (the job failed on another node)",
            };
        }
        lines.push(line);
        lines.extend(self.describe_late_nodes(id, attempt));
        lines
    }

    /// Names the workers for which the other nodes of an attempt wait.
    fn describe_late_nodes(&self, id: AttemptId, attempt: &Attempt) -> Option<String> {
        let late = Vec::from_iter(attempt.late_parts().map(|part| &part.slice.worker));
        let is_awaited = attempt.parts.iter().any(|part| part.progress.is_some());
        (is_awaited && attempt.stop.is_none() && !late.is_empty()).then(|| {
            let names = names(self.state, late);
            format!("{id} waits for {names}; its command starts when all its nodes are ready")
        })
    }

    /// If the worker is unreachable, describes the attempt on it and when the attempt will be marked lost.
    fn describe_lost(&self, id: AttemptId, attempt: &Attempt, worker: WorkerId) -> Option<String> {
        let run_lease = attempt.part_on(worker)?.run_lease;
        let (worker_id, view) = (worker, self.view);
        let worker = self.state.workers.get(&worker_id)?;
        let Link::Silent { since } = worker.link else { return None };
        // The worker was marked unreachable one lease after its last heartbeat.
        let last_heartbeat = Timestamp(since.0.saturating_sub(view.lease.0));
        let downtime = view.now.since(last_heartbeat);
        let expiry = match self.job.spec.lost_after.unwrap_or_else(|| worker.default_lost_after()) {
            _ if worker.estranged => String::from(
                "the attempt is never marked lost automatically, because the cluster was recovered or restored",
            ),
            LostAfter::Keep => String::from(
                "the attempt is never marked lost automatically, because lost_after is `keep`",
            ),
            LostAfter::After(length) => {
                // The worker counts `lost_after` from its last contact with a leader.
                let countdown = view.countdowns.get(&worker_id);
                let contact = countdown.map(|it| it.last_contact);
                let contact = contact.unwrap_or(last_heartbeat.max(view.leading_since));
                let at = expected_time(contact + length + view.lease, view.now);
                let loss = format!("the attempt will be marked lost {at} (lost_after {length})");
                match run_lease {
                    Some(run_lease) => self.describe_failover(worker, run_lease, countdown, &loss),
                    None => loss,
                }
            }
        };
        let action = if attempt.stop.is_some() { "stops" } else { "continues" };
        let name = &worker.name;
        Some(format!(
            "{id} may still be running on {name} (unreachable for {downtime}). The attempt {action} if the worker reconnects. Otherwise {expiry}. To mark it lost now, run `drigs worker delete {name}`"
        ))
    }

    /// Describes the failover of an attempt with a run lease, and the `loss` that happens without one.
    fn describe_failover(
        &self,
        worker: &Worker,
        run_lease: Millis,
        countdown: Option<&Countdown>,
        loss: &str,
    ) -> String {
        let list = |ids: &BTreeSet<u64>| Vec::from_iter(ids.iter().map(u64::to_string)).join(", ");
        if let Some(Countdown { removed, .. }) = countdown.filter(|it| !it.removed.is_empty()) {
            return format!(
                "{loss}. The task cannot fail over sooner, because these controllers were removed and may still renew its run lease: {}",
                list(removed)
            );
        }
        let mut rule =
            format!("after {run_lease} without worker contact, if another worker can run it");
        let renewers = worker.renewers.all().into_set();
        if !renewers.is_empty() {
            rule += &format!(" and these controllers are reachable: {}", list(&renewers));
        }
        let general = format!("the task fails over {rule}");
        let failover = match countdown {
            None => general,
            Some(_) if !Destinations::new(self.state, self.view.clone()).can_run(self.id) => {
                format!("{general}. No other worker can run it now")
            }
            Some(Countdown { last_renewal: Some(at), .. }) => {
                let at = expected_time(*at + run_lease + LostAfter::GRACE, self.view.now);
                format!("the leader expects to move the task {at}. The task fails over {rule}")
            }
            Some(Countdown { unfenced, .. }) => {
                format!("{general}. The leader still waits for: {}", list(unfenced))
            }
        };
        format!("{failover}. Without a failover, {loss}")
    }

    /// Describes the job's tasks, or only the task `index`, that wait again after a handover.
    pub fn describe_given_way(&self, index: Option<u32>) -> Option<String> {
        let tasks = self.state.tasks_of(self.id);
        let tasks = tasks.filter(|(task, _)| index.is_none_or(|index| task.index == index));
        let count = tasks.filter(|(_, row)| row.has_given_way()).count();
        let tasks = (count > 0).then(|| counted(count, "task"))?;
        Some(format!("{tasks} gave way to other jobs before starting, which uses no retry"))
    }

    /// Describes the job's tasks that were requeued after a cluster failure.
    pub fn describe_recovering(&self) -> Option<String> {
        let (state, now) = (self.state, self.view.now);
        let lost = |task: &Task| task.attempt().is_none() && task.cluster_failures > 0;
        let count = state.tasks_of(self.id).filter(|(_, task)| lost(task)).count();
        let tasks = (count > 0).then(|| counted(count, "task"))?;
        let soonest = retry_times(state, self.id).filter(|at| *at > now).min();
        let restart =
            soonest.map(|at| format!("; the first can restart {}", relative_time(at, now)));
        Some(format!("{tasks} requeued after a cluster failure{}", restart.unwrap_or_default()))
    }
}
