//! The worker's in-memory table of attempts: those that the leader has assigned to this worker, and those that the worker has begun
//! to run.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::{preparations, tails::TailLimiter};
use crate::{
    agent::reconcile::{Action, Capacity, Local, reconcile},
    attempt_dir::{Found, FoundState, Held, Launch, outcome_now},
    gpu::guard::Tenant,
    system::{clock::BootTime, process::Process},
};
use drigs_core::model::{
    Assignment, AttemptId, AttemptReport, Bytes, EndReason, Ending, Epoch, MilliCpus, Millis,
    Phase, Sort as _,
};

/// How long the report of a start waits, in case the attempt ends. The leader then commits once instead of twice.
const START_REPORT_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of attempts that upload after they have released the same GPU. The next one keeps it until one of them ends.
const MAX_BACKLOG: usize = 2;

#[derive(Default)]
pub struct Attempts {
    /// Whether to send the leader a status report, because the worker's state has changed or a heartbeat is due.
    pub needs_report: bool,
    /// When a report is due for the attempts that have started since the last one.
    pub start_report_at: Option<Instant>,
    entries: BTreeMap<AttemptId, Entry>,
    assignments: Vec<Assignment>,
    preparations: Vec<Assignment>,
    /// Whether the list of attempts assigned to this worker was received since the worker last connected to the leader.
    is_current: bool,
    /// Number of attempts that have finished since the last status report.
    unreported: usize,
    tails: TailLimiter,
}

#[derive(Default)]
struct Entry {
    held: Held,
    /// A random string that the attempt's processes inherit in an environment variable. It shows which attempt a process belongs
    /// to.
    nonce: String,
    shim: Option<Process>,
    running: bool,
    stopping: bool,
    unpausable: bool,
    /// How the attempt differs from the submission.
    warning: Option<String>,
    stage: Stage,
    outcome: Option<Ending>,
    /// The job's own result, without details, while it is uploaded.
    uploading: Option<Ending>,
    /// When the results of an attempt with GPUs were [captured](crate::staging::Event::Captured).
    captured_at: Option<BootTime>,
    /// Whether its resources are offered to other jobs.
    is_released: bool,
    /// The time limit that the worker last wrote to the attempt's directory. The outer `None` means that the value is unknown, as
    /// after a worker restart. `Some(None)` means that the job has no limit.
    time_limit: Option<Option<Millis>>,
}

/// The stage of an unfinished attempt: downloading, executing or uploading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The job's input data is being downloaded. An attempt also stays in this stage after the download, until the leader confirms
    /// that the attempt is still assigned to this worker.
    Downloading,
    #[default]
    Executing,
    /// The job has exited, and its results are being uploaded.
    Uploading,
}

impl Attempts {
    /// Rebuilds the table of attempts from their directories on disk, after the worker process has restarted.
    ///
    /// `epoch` is the machine's current reboot count. Each result is reported with such a count, and the controllers ignore results
    /// from an earlier boot. An attempt whose directory records no count gets the current one.
    pub fn adopt(found: &[Found], epoch: Epoch) -> Attempts {
        let mut attempts = Attempts::default();
        for Found { attempt, launch, state } in found {
            let entry = launch.as_ref().map_or_else(|| Entry::empty(epoch), Entry::new);
            let entry = attempts.entries.entry(*attempt).or_insert(entry);
            match state {
                FoundState::Running { shim, main } => {
                    (entry.shim, entry.running) = (Some(*shim), main.is_some());
                }
                // The caller finishes an attempt that has ended, after its uploads.
                FoundState::SupervisorLost { .. } | FoundState::Ended(_) => {}
                FoundState::NeverStarted => {
                    let message = "the worker restarted before the attempt started";
                    attempts.finish(*attempt, outcome_now(EndReason::NodeLost, message));
                }
            }
        }
        attempts
    }

    /// Marks the stored list of attempts assigned to this worker as outdated, because a new session with the leader begins. Clears
    /// the list if the worker has joined a different or restored cluster.
    pub fn begin_session(&mut self, is_new_cluster: bool) {
        if is_new_cluster {
            self.assignments.clear();
            self.preparations.clear();
        }
        self.is_current = false;
        self.needs_report = true;
    }

    pub fn assign(&mut self, assignments: Vec<Assignment>) {
        // Repeat a stop whose reason has changed: a preempted job that is then cancelled needs no time for a checkpoint.
        for new in assignments.iter().filter(|new| new.stop.is_some()) {
            if self.assignment(new.attempt).is_some_and(|old| old.stop != new.stop) {
                self.set_stopping(new.attempt, false);
            }
        }
        (self.preparations, self.assignments) =
            assignments.into_iter().partition(|it| it.attempt.is_preparation());
        // The leader may be waiting to learn that this worker is reconciled.
        self.needs_report |= !self.is_current;
        self.is_current = true;
    }

    pub fn assignment(&self, attempt: AttemptId) -> Option<&Assignment> {
        self.assignments
            .iter()
            .chain(&self.preparations)
            .find(|assignment| assignment.attempt == attempt)
    }

    /// Returns the attempts that the leader has assigned to this worker and that the worker has not yet begun.
    pub fn waiting(&self) -> impl Iterator<Item = &Assignment> {
        self.assignments
            .iter()
            .chain(&self.preparations)
            .filter(|it| !self.entries.contains_key(&it.attempt))
    }

    /// Whether the next status report can wait for more results, because the worker will not run out of work meanwhile. That is so
    /// while more tasks are queued here than have finished since the last report.
    pub fn can_batch_results(&self) -> bool {
        self.waiting().filter(|assignment| assignment.prefetched).nth(self.unreported).is_some()
    }

    pub fn mark_reported(&mut self) {
        (self.needs_report, self.start_report_at, self.unreported) = (false, None, 0);
    }

    /// Returns the unfinished attempts and their resources.
    pub fn live(&self) -> impl Iterator<Item = (AttemptId, &Held)> {
        self.entries.iter().filter(|(_, it)| it.outcome.is_none()).map(|(id, it)| (*id, &it.held))
    }

    /// Returns the GPUs of the attempts that may have processes.
    pub fn executing_gpus(&self) -> impl Iterator<Item = (AttemptId, &drigs_core::model::GpuUuid)> {
        let gpus = self.live().flat_map(|(id, held)| held.gpus.iter().map(move |gpu| (id, gpu)));
        gpus.filter(|(id, _)| self.stage(*id) == Stage::Executing)
    }

    /// Returns the attempts that are still executing on this worker although the leader no longer assigns them to it.
    pub fn unassigned(&self) -> Vec<AttemptId> {
        let live = self.live().map(|(id, _)| id);
        live.filter(|id| self.assignment(*id).is_none() && self.stage(*id) == Stage::Executing)
            .collect()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.keys().all(|it| it.is_preparation())
    }

    /// Whether this worker agrees with the leader: it has received its list of assigned attempts in the current session, and every
    /// unfinished local attempt is on that list.
    pub fn is_reconciled(&self) -> bool {
        self.is_current
            && self.live().all(|(id, _)| id.is_preparation() || self.assignment(id).is_some())
    }

    pub fn plan(&self, capacity: Capacity) -> Vec<Action> {
        let local = |Entry { held, stopping, outcome, is_released, .. }: &Entry| match outcome {
            Some(_) => Local::Ended,
            None if *is_released => {
                Local::Live { cpus: MilliCpus(0), memory: Bytes(0), stopping: *stopping }
            }
            None => Local::Live { cpus: held.cpus, memory: held.memory, stopping: *stopping },
        };
        let (preparing, local) = self
            .entries
            .iter()
            .map(|(id, entry)| (*id, local(entry)))
            .partition(|(id, _)| id.is_preparation());
        let mut actions = reconcile(&self.assignments, &local, capacity);
        actions.extend(preparations::plan(
            &self.preparations,
            &preparing,
            &self.assignments,
            capacity,
        ));
        actions
    }

    pub fn set_captured(&mut self, attempt: AttemptId) {
        if let Some(entry) = self.entries.get_mut(&attempt).filter(|it| !it.held.gpus.is_empty()) {
            entry.captured_at = Some(BootTime::now());
            self.needs_report = true;
        }
    }

    /// Releases what the backlog allows, and returns [`Report::releasable`](drigs_client::rpc::session::Report::releasable).
    pub fn release(&mut self) -> Vec<(AttemptId, Millis)> {
        let uploading = self.entries.iter_mut().filter(|(_, it)| it.outcome.is_none());
        let mut captured =
            Vec::from_iter(uploading.filter_map(|(id, it)| Some((it.captured_at?, *id, it))));
        captured.order_by_key(|(at, _, it)| (!it.is_released, *at));
        let (mut backlog, mut released) = (Vec::new(), Vec::new());
        for (at, id, entry) in captured {
            entry.is_released |= entry
                .held
                .gpus
                .iter()
                .all(|gpu| backlog.iter().filter(|it| *it == gpu).count() < MAX_BACKLOG);
            if entry.is_released {
                backlog.extend(entry.held.gpus.iter().cloned());
                released.push((id, BootTime::now().since(at)));
            }
        }
        released
    }

    pub fn has_gpus(&self, attempt: AttemptId) -> bool {
        self.entries.get(&attempt).is_some_and(|it| !it.held.gpus.is_empty())
    }

    /// Returns the attempts that are executing and still assigned to this worker, each with its allocated GPUs.
    pub fn tenants(&self) -> Vec<Tenant> {
        self.assignments.iter().filter_map(|assignment| self.tenant(assignment)).collect()
    }

    pub fn tenant(&self, Assignment { attempt, slice, .. }: &Assignment) -> Option<Tenant> {
        let entry = self
            .entries
            .get(attempt)
            .filter(|it| it.outcome.is_none() && it.stage == Stage::Executing)?;
        let gpus = slice.gpus.clone();
        Some(Tenant { attempt: *attempt, gpus, nonce: entry.nonce.clone(), shim: entry.shim })
    }

    pub fn reports(&self) -> impl Iterator<Item = AttemptReport> + '_ {
        self.entries.iter().filter(|(id, _)| !id.is_preparation()).filter_map(|(attempt, entry)| {
            let running = entry.running.then_some(Phase::Running);
            let uploading = || entry.uploading.clone().map(Phase::Uploading);
            let phase = entry.outcome.clone().map(Phase::Ended).or_else(uploading).or(running)?;
            Some(AttemptReport { attempt: *attempt, epoch: entry.held.epoch, phase })
        })
    }

    /// Returns the reports for [`Hello::owed`](drigs_client::rpc::session::Hello::owed). `epoch` is the worker's current one.
    pub fn owed(&self, epoch: Epoch) -> Vec<AttemptReport> {
        let is_owed = |report: &AttemptReport| match &report.phase {
            Phase::Uploading(it) | Phase::Ended(it) if it.is_own_result() => true,
            Phase::Running | Phase::Uploading(_) | Phase::Ended(_) => report.epoch < epoch,
        };
        self.reports().filter(is_owed).collect()
    }

    pub fn insert(&mut self, launch: &Launch) {
        let entry = Entry { time_limit: Some(launch.time_limit), ..Entry::new(launch) };
        self.entries.insert(launch.attempt, entry);
    }

    /// Returns each executing attempt whose time limit may have changed since it was written to disk, with the leader's current
    /// limit.
    pub fn changed_time_limits(&self) -> Vec<(AttemptId, Option<Millis>)> {
        let is_changed = |(attempt, limit): &(AttemptId, Option<Millis>)| {
            let entry = self
                .entries
                .get(attempt)
                .filter(|it| it.outcome.is_none() && it.stage == Stage::Executing);
            entry.is_some_and(|entry| entry.time_limit != Some(*limit))
        };
        self.assignments
            .iter()
            .map(|it| (it.attempt, it.spec.time_limit))
            .filter(is_changed)
            .collect()
    }

    pub fn set_time_limit(&mut self, attempt: AttemptId, limit: Option<Millis>) {
        self.entries.entry(attempt).and_modify(|entry| entry.time_limit = Some(limit));
    }

    /// Reserves the resources of an attempt whose data is about to be downloaded.
    pub fn insert_downloading(&mut self, Assignment { attempt, slice, .. }: &Assignment) {
        let gpus = slice.gpus.iter().map(|grant| grant.gpu.clone()).collect();
        let held = Held { epoch: slice.epoch, cpus: slice.cpus, memory: slice.memory, gpus };
        self.entries
            .insert(*attempt, Entry { held, stage: Stage::Downloading, ..Entry::default() });
    }

    /// Records that an attempt's process has exited and that its results are being uploaded. The worker reports the attempt as
    /// running until the upload ends. Any earlier stop request is forgotten, so that a new one is not ignored as a duplicate.
    pub fn set_uploading(&mut self, attempt: AttemptId, outcome: &Ending) {
        if let Some(entry) = self.entries.get_mut(&attempt) {
            entry.uploading =
                outcome.is_own_result().then(|| Ending::new(outcome.reason, outcome.at));
            (entry.stage, entry.running, entry.stopping) = (Stage::Uploading, true, false);
        }
    }

    pub fn stage(&self, attempt: AttemptId) -> Stage {
        self.entries.get(&attempt).map(|entry| entry.stage).unwrap_or_default()
    }

    /// Whether the worker has received its list of assigned attempts since it last connected to the leader.
    pub fn is_current(&self) -> bool {
        self.is_current
    }

    pub fn set_running(&mut self, attempt: AttemptId, shim: Process) {
        self.entries.entry(attempt).and_modify(|it| (it.running, it.shim) = (true, Some(shim)));
        self.start_report_at.get_or_insert_with(|| Instant::now() + START_REPORT_DELAY);
        // `srun` may be waiting to start a step.
        self.needs_report |=
            self.assignment(attempt).is_none_or(|it| it.spec.batch().steps.is_some());
    }

    pub fn set_unpausable(&mut self, attempt: AttemptId) {
        self.entries.entry(attempt).and_modify(|entry| entry.unpausable = true);
    }

    pub fn unpausable(&self) -> Vec<AttemptId> {
        self.entries.iter().filter(|(_, it)| it.unpausable).map(|(id, _)| *id).collect()
    }

    /// Adds `text` to the attempt's warning, unless it is there already.
    pub fn add_warning(&mut self, attempt: AttemptId, text: &str) {
        let Some(entry) = self.entries.get_mut(&attempt) else { return };
        match &mut entry.warning {
            Some(known) if known.contains(text) => {}
            Some(known) => known.extend(["; ", text]),
            None => entry.warning = Some(text.to_owned()),
        }
    }

    /// Returns the value of [`Report::warnings`](drigs_client::rpc::session::Report::warnings). An attempt counts once it is reported.
    pub fn warnings(&self) -> Vec<(AttemptId, String)> {
        let reported = self.entries.iter().filter(|(_, it)| it.running || it.outcome.is_some());
        let mut all =
            Vec::from_iter(reported.filter_map(|(id, it)| Some((*id, it.warning.clone()?))));
        all.dedup_by_key(|(id, _)| id.task.job);
        all
    }

    /// Whether the worker has learned that the attempt's job has started.
    pub fn is_running(&self, attempt: AttemptId) -> bool {
        self.entries.get(&attempt).is_some_and(|entry| entry.running)
    }

    /// Whether the attempt is in this worker's table and is not already being stopped.
    pub fn can_stop(&self, attempt: AttemptId) -> bool {
        self.entries.get(&attempt).is_some_and(|entry| !entry.stopping)
    }

    pub fn set_stopping(&mut self, attempt: AttemptId, stopping: bool) {
        self.entries.entry(attempt).and_modify(|entry| entry.stopping = stopping);
    }

    pub fn finish(&mut self, attempt: AttemptId, mut outcome: Ending) {
        if attempt.is_preparation() {
            let output = outcome.tail.take().map(|it| it.text);
            tracing::info!(job = %attempt.task.job, %outcome, output, "preparation ended");
        }
        if let Some(entry) = self.entries.get_mut(&attempt) {
            self.tails.apply(&mut outcome, BootTime::now());
            entry.outcome = Some(outcome);
            self.unreported += 1;
            self.needs_report = true;
        }
    }

    /// Marks an assigned attempt as finished with the given outcome, without ever starting it.
    pub fn skip(&mut self, attempt: AttemptId, outcome: Ending) {
        let Some(epoch) = self.assignment(attempt).map(|it| it.slice.epoch) else { return };
        self.entries.insert(attempt, Entry { outcome: Some(outcome), ..Entry::empty(epoch) });
        self.needs_report = true;
    }

    pub fn remove(&mut self, attempts: &[AttemptId]) {
        self.entries.retain(|attempt, _| !attempts.contains(attempt));
    }
}

impl Entry {
    fn new(launch: &Launch) -> Entry {
        Entry { held: launch.held.clone(), nonce: launch.nonce.clone(), ..Entry::default() }
    }

    fn empty(epoch: Epoch) -> Entry {
        Entry { held: Held { epoch, ..Held::default() }, ..Entry::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use drigs_client::rpc::samples;

    #[test]
    fn results_are_batched_until_half_of_the_queue_has_finished() {
        let queued =
            |index| Assignment { prefetched: true, ..samples::order(index, Arc::default()) };
        let assignments: Vec<_> = (0..4).map(queued).collect();
        let mut attempts = Attempts::default();
        attempts.assign(assignments.clone());
        let mut finish = |index: usize| {
            attempts.insert_downloading(&assignments[index]);
            attempts.finish(assignments[index].attempt, outcome_now(EndReason::Success, ""));
            attempts.can_batch_results()
        };
        assert_eq!([finish(0), finish(1)], [true, false]);
        attempts.mark_reported();
        assert!(attempts.can_batch_results());
    }

    #[test]
    fn only_the_start_of_a_job_with_steps_is_reported_at_once() {
        for has_steps in [false, true] {
            let mut spec = drigs_core::model::JobSpec::default();
            spec.batch_mut().steps = has_steps.then(Default::default);
            let assignment = samples::order(0, Arc::new(spec));
            let mut attempts = Attempts::default();
            attempts.assign(vec![assignment.clone()]);
            attempts.insert_downloading(&assignment);
            attempts.mark_reported();
            attempts.set_running(assignment.attempt, Process::current().unwrap());
            assert_eq!(
                (attempts.needs_report, attempts.start_report_at.is_some()),
                (has_steps, true)
            );
            attempts.mark_reported();
            assert_eq!(attempts.start_report_at, None);
        }
    }

    #[test]
    fn an_incomplete_record_is_reported_under_the_current_epoch() {
        let attempt = "12.0.1".parse().unwrap();
        let found = Found { attempt, launch: None, state: FoundState::NeverStarted };
        let report = Attempts::adopt(&[found], Epoch(3)).reports().next().unwrap();
        assert_eq!(report.epoch, Epoch(3));
        assert!(matches!(report.phase, Phase::Ended(it) if it.reason == EndReason::NodeLost));
    }
}
