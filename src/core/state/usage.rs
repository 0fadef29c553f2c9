//! Usage accounting, updated when attempts are placed and when they end. Every replica computes the same totals, but they are
//! only for reports and are left out when replicas compare their state.

use std::collections::BTreeMap;

use crate::model::{
    Account, Attempt, AttemptId, Bytes, Dependency, Ending, GpuGrant, GpuUsage, Job, JobId, Millis,
    PhaseTimes, Slice, Task, TaskStatus, Timestamp, Usage, WorkerId, quarter_of, quarters,
};
use crate::state::State;

impl State {
    /// Records the usage of a finished attempt. `wasted` means that the attempt was lost or will be retried.
    pub(super) fn charge(&mut self, id: JobId, attempt: &Attempt, wasted: bool) {
        let Some(job) = self.jobs.get(&id) else { return };
        let now = self.counters.now;
        let mut parts = vec![(quarter_of(now), Usage { attempts: 1, ..Usage::default() })];
        for (slice, from, to) in allocations(attempt, now) {
            let part = |(quarter, length)| (quarter, self.slice_usage(slice, length, wasted));
            parts.extend(quarters(from, to).map(part));
        }
        self.add_usage(account(job), parts);
    }

    /// Records and returns the phases of a part that has ended. Its processes ran from `start` to `exit`, including the `setup`.
    pub(super) fn charge_phases(
        &mut self,
        id: JobId,
        attempt: &Attempt,
        worker: WorkerId,
        (start, exit): (Timestamp, Timestamp),
        setup: Millis,
    ) -> PhaseTimes {
        let (mut total, mut buckets) = (PhaseTimes::default(), Vec::new());
        let Some((job, part)) = self.jobs.get(&id).zip(attempt.part_on(worker)) else {
            return total;
        };
        let end = part.released_at.unwrap_or(exit);
        let bounds = [attempt.placed_at, start, start + setup.min(exit.since(start)), exit, end];
        for (phase, pair) in bounds.map(|at| at.min(end)).windows(2).enumerate() {
            for (quarter, length) in quarters(pair[0], pair[1]) {
                let mut usage = Usage::default();
                usage.phases.0[phase] = scale(length, self.milli_gpus(&part.slice));
                total += usage.phases;
                buckets.push((quarter, usage));
            }
        }
        // A reinstated attempt was charged when it was given up.
        if !attempt.reinstated {
            self.add_usage(account(job), buckets);
        }
        total
    }

    /// Adds the time that a newly placed task waited in the queue, multiplied by its number of GPUs, to the usage totals.
    pub(super) fn charge_wait(&mut self, job: &Job, task: &Task, slices: &[Slice]) {
        let gpus: u64 = slices.iter().map(|slice| self.milli_gpus(slice)).sum();
        if gpus == 0 {
            return;
        }
        let now = self.counters.now;
        let length = now.since(self.waits_since(job, last_ending(task)).unwrap_or(now));
        let waited = Usage { gpu_hours_waited: scale(length, gpus), ..Usage::default() };
        self.add_usage(account(job), vec![(quarter_of(now), waited)]);
    }

    fn add_usage(&mut self, mut account: Account, parts: Vec<(Timestamp, Usage)>) {
        for (quarter, usage) in parts {
            account.quarter = quarter;
            match self.new_usage.get_mut(&account) {
                Some(total) => *total += usage,
                None => _ = self.new_usage.insert(account.clone(), usage),
            }
        }
    }

    /// Returns the usage of unfinished jobs between `since` and `until`. This covers the resources held by running tasks and the
    /// waiting time of queued tasks.
    ///
    /// The callback `key` returns the name under which to total a job's usage, such as its user, or `None` to skip the job.
    pub fn usage_of_unfinished(
        &self,
        since: Timestamp,
        until: Timestamp,
        key: impl Fn(&Job) -> Option<&str>,
    ) -> BTreeMap<String, Usage> {
        let mut found = Groups::default();
        for (id, _, attempt) in self.active_tasks().filter(|it| it.2.placed_at < until) {
            let Some(key) = self.jobs.get(&id.job).and_then(&key) else { continue };
            let mut usage = Usage { attempts: 1, ..Usage::default() };
            for (slice, from, to) in allocations(attempt, until) {
                usage += self.slice_usage(slice, to.min(until).since(from.max(since)), false);
            }
            found.add(key, usage);
        }
        for id in self.pending() {
            let Some(job) = self.jobs.get(&id) else { continue };
            let request = &job.spec.request.gpus;
            if request.count == 0 || !self.is_eligible(job, until) {
                continue;
            }
            let Some(key) = key(job) else { continue };
            let waits = |last| until.since(self.waits_since(job, last).unwrap_or(until)).0;
            let again = self.requeued_awake(id).filter_map(|task| self.tasks.get(&task));
            let again: u64 = again.map(|task| waits(last_ending(task))).sum();
            let first = job.queued_awake().len().saturating_mul(waits(None));
            let gpus = 1000 * u64::from(request.count) * u64::from(job.spec.nodes());
            let gpu_hours_waited = scale(Millis(first.saturating_add(again)), gpus);
            if gpu_hours_waited > Millis(0) {
                found.add(key, Usage { gpu_hours_waited, ..Usage::default() });
            }
        }
        found.0
    }

    /// Returns when a queued task began to wait, for usage reports:
    ///
    /// - For a retry, the end of the previous attempt.
    /// - For a first attempt, the latest of the job's submission, its `--begin` time and the end of its dependencies. Time on hold
    ///   counts as waiting.
    /// - `None` for a finished task that was requeued with `drigs requeue`, because the time of that command is not stored.
    ///
    /// The time for which a service was asleep does not count.
    fn waits_since(&self, job: &Job, last: Option<&Ending>) -> Option<Timestamp> {
        let woken_at = job.sleep.as_ref().map_or(Timestamp(0), |sleep| sleep.woken_at);
        if let Some(last) = last {
            return Some(last.at.max(woken_at));
        }
        let ended = |on: &Dependency| self.jobs.get(&on.job)?.finished_at;
        let unblocked = job.spec.dependencies.iter().filter_map(ended).max();
        let begin = job.spec.begin.max(unblocked).unwrap_or_default().max(woken_at);
        (job.attempt_base == 0).then_some(job.submitted_at.max(begin))
    }

    /// Converts a GPU's utilization reading for the period `from` to `to` into usage records, one for each attempt that holds the
    /// GPU. Attempts that share the GPU are charged in proportion to their VRAM.
    pub fn measured(
        &self,
        worker: WorkerId,
        gpu: &GpuUsage,
        from: Timestamp,
        to: Timestamp,
    ) -> Vec<(Account, Usage)> {
        let Some(busy) = gpu.utilization else { return Vec::new() };
        let attribute = |(id, _): (AttemptId, Option<Bytes>)| {
            let attempt = self.live_attempt(id)?;
            let slice = &attempt.part_on(worker)?.slice;
            let grant = slice.gpus.iter().find(|grant| grant.gpu == gpu.gpu)?;
            let length = to.since(from.max(attempt.placed_at));
            let measured = scale(length, self.part_of_gpu(worker, grant));
            let used = scale(measured, u64::from(busy.min(100)) * 10);
            let account =
                Account { quarter: quarter_of(to), ..account(self.jobs.get(&id.task.job)?) };
            let (gpu_hours_measured, gpu_hours_used) = (measured, used);
            Some((account, Usage { gpu_hours_measured, gpu_hours_used, ..Usage::default() }))
        };
        self.holders_of(worker, &gpu.gpu).into_iter().filter_map(attribute).collect()
    }

    pub(super) fn slice_usage(&self, slice: &Slice, length: Millis, wasted: bool) -> Usage {
        let allocated = scale(length, self.milli_gpus(slice));
        Usage {
            gpu_hours_asked: allocated,
            gpu_hours_wasted: if wasted { allocated } else { Millis(0) },
            cpu_hours: scale(length, slice.cpus.0),
            ..Usage::default()
        }
    }

    /// Returns how many GPUs an attempt holds on one worker, in thousandths: 1000 per whole GPU, and less for a shared one.
    pub(super) fn milli_gpus(&self, slice: &Slice) -> u64 {
        slice.gpus.iter().map(|grant| self.part_of_gpu(slice.worker, grant)).sum()
    }

    /// Returns how much of one GPU an attempt holds, in thousandths. A share counts by its fraction of the GPU's VRAM.
    fn part_of_gpu(&self, worker: WorkerId, grant: &GpuGrant) -> u64 {
        let gpu = self.workers.get(&worker).and_then(|worker| worker.gpu(&grant.gpu));
        match (grant.share, gpu) {
            (Some(share), Some(gpu)) => (share.0 / (gpu.memory.0 / 1000).max(1)).min(1000),
            (None, _) | (_, None) => 1000,
        }
    }
}

/// Usage totals per user, queue or job name. Adding to an existing total does not copy the name, which saves an allocation per
/// job.
#[derive(Default)]
struct Groups(BTreeMap<String, Usage>);

impl Groups {
    fn add(&mut self, name: &str, usage: Usage) {
        match self.0.get_mut(name) {
            Some(sum) => *sum += usage,
            None => _ = self.0.insert(name.to_owned(), usage),
        }
    }
}

/// Returns an attempt's resources on each worker, with the start and end of the period that counts in usage reports.
///
/// An attempt with GPUs counts from when it is placed. An attempt without GPUs counts from when it starts, because it may first
/// wait in the worker's queue, where it holds no resources.
pub(super) fn allocations(
    attempt: &Attempt,
    now: Timestamp,
) -> impl Iterator<Item = (&Slice, Timestamp, Timestamp)> {
    attempt.parts.iter().map(move |part| {
        let end = part.released_at.or(part.ending().map(|ending| ending.at)).unwrap_or(now);
        let from = match part.slice.gpus.is_empty() {
            true => attempt.started_at.unwrap_or(end),
            false => attempt.placed_at,
        };
        (&part.slice, from, end)
    })
}

/// Returns the outcome of a requeued task's previous attempt.
fn last_ending(task: &Task) -> Option<&Ending> {
    match &task.status {
        TaskStatus::Queued { last, .. } => last.as_ref(),
        TaskStatus::Active(_) | TaskStatus::Ended { .. } => None,
    }
}

fn account(job: &Job) -> Account {
    Account {
        quarter: Timestamp(0),
        user: job.user.clone(),
        queue: job.spec.queue.clone(),
        name: job.spec.name.clone(),
    }
}

/// Multiplies a duration by `thousandths / 1000`, saturating.
fn scale(length: Millis, thousandths: u64) -> Millis {
    Millis((u128::from(length.0) * u128::from(thousandths) / 1000).try_into().unwrap_or(u64::MAX))
}
