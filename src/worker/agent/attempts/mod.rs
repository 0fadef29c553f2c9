//! The worker's table of attempts: those that the leader has assigned to it, and the [`Stage`] of each that it has begun. No I/O.

pub mod lifecycle;
pub(super) mod preparations;
pub mod reconcile;
mod tails;

use std::collections::BTreeMap;

use self::lifecycle::{Action, Conditions, Event, Now, Resources, Stage, Step};
use self::reconcile::{Capacity, Local, StopCause, reconcile};
use self::tails::TailLimiter;
use super::{gpu::guard::Tenant, staging::needs_staging};
use crate::data::attempt_dir::{Held, Launch};
use crate::system::process::Process;
use drigs_core::model::{
    Assignment, AttemptId, AttemptReport, Bytes, Ending, Epoch, GpuUuid, MilliCpus, Millis, Phase,
    Progress, Sort as _,
};

/// Maximum number of attempts that upload after they have released the same GPU. The next one keeps it until one of them ends.
const MAX_BACKLOG: usize = 2;

#[derive(Debug, Default)]
pub struct Attempts {
    /// Whether to send the leader a status report, because the worker's state has changed or a heartbeat is due.
    pub needs_report: bool,
    entries: BTreeMap<AttemptId, Entry>,
    assignments: Vec<Assignment>,
    preparations: Vec<Assignment>,
    /// Whether the list of attempts assigned to this worker was received since the worker last connected to the leader.
    is_current: bool,
    /// Number of attempts that have finished since the last status report.
    unreported: usize,
    tails: TailLimiter,
}

/// An attempt that has left [`Stage::Waiting`].
#[derive(Debug, Default)]
struct Entry {
    stage: Stage,
    held: Held,
    /// See [`Launch::nonce`].
    nonce: String,
    shim: Option<Process>,
    unpausable: bool,
    progress: Option<Progress>,
    /// How the attempt differs from the submission.
    warning: Option<String>,
    /// The time limit that the worker last wrote to the attempt's directory. The outer `None` means that the value is unknown, as
    /// after a worker restart. `Some(None)` means that the job has no limit.
    time_limit: Option<Option<Millis>>,
}

impl Attempts {
    /// Adds an attempt that has a directory, after the agent has restarted. Events then bring it to the stage that it has reached.
    pub fn adopt(&mut self, attempt: AttemptId, held: Held, nonce: String) {
        let stage = Stage::Executing { step: Step::Starting, is_stopping: false };
        self.entries.insert(attempt, Entry { stage, held, nonce, ..Entry::default() });
    }

    /// Passes `event` to the attempt's state machine. This is the only way in which a stage changes.
    pub fn handle(&mut self, attempt: AttemptId, event: Event, now: Now) -> Option<Action> {
        if !self.entries.contains_key(&attempt) {
            let slice = &self.assignment(attempt)?.slice;
            let gpus = slice.gpus.iter().map(|grant| grant.gpu.clone()).collect();
            let held = Held { epoch: slice.epoch, cpus: slice.cpus, memory: slice.memory, gpus };
            self.entries.insert(attempt, Entry { held, ..Entry::default() });
        }
        let stage = &mut self.entries.get_mut(&attempt)?.stage;
        let had_ended = stage.has_ended();
        let (next, action) = std::mem::take(stage).next(event, now);
        *stage = next;
        match stage {
            Stage::Waiting | Stage::Archived => _ = self.entries.remove(&attempt),
            Stage::Ended(outcome) if !had_ended => {
                if attempt.is_preparation() {
                    let output = outcome.tail.take().map(|it| it.text);
                    tracing::info!(job = %attempt.task.job, %outcome, output, "preparation ended");
                }
                self.tails.apply(outcome, now.boot);
                (self.needs_report, self.unreported) = (true, self.unreported + 1);
            }
            Stage::Downloading
            | Stage::Downloaded
            | Stage::Executing { .. }
            | Stage::Diagnosing(..)
            | Stage::Uploading { .. }
            | Stage::Ended(_) => {}
        }
        action
    }

    /// Moves the attempts towards the assignments, and returns what the agent must do. `conditions` describes the worker to an attempt
    /// that is next to start.
    pub fn reconcile(
        &mut self,
        capacity: Capacity,
        now: Now,
        conditions: &mut dyn FnMut(&Assignment) -> Conditions,
    ) -> Vec<(AttemptId, Action)> {
        let mut actions = Vec::new();
        for step in self.plan(capacity) {
            let (id, event) = match step {
                reconcile::Action::Start(id) => (id, self.admit(id, now, conditions)),
                reconcile::Action::Stop(id, cause) => (id, Some(Event::Stop(cause))),
                reconcile::Action::Decline(id, reason) => {
                    (id, Some(Event::Stop(StopCause::Ordered(reason))))
                }
                reconcile::Action::Forget(id) => (id, Some(Event::Committed)),
                reconcile::Action::Account(id) => {
                    actions.push((id, Action::Account));
                    continue;
                }
            };
            actions.extend(event.and_then(|it| Some((id, self.handle(id, it, now)?))));
        }
        for id in self.select(|it| *it == Stage::Downloaded) {
            let event = self.admit(id, now, conditions);
            actions.extend(event.and_then(|it| Some((id, self.handle(id, it, now)?))));
        }
        actions
    }

    fn admit(
        &self,
        id: AttemptId,
        now: Now,
        conditions: &mut dyn FnMut(&Assignment) -> Conditions,
    ) -> Option<Event> {
        let assignment = self.assignment(id)?;
        let mut conditions = conditions(assignment);
        conditions.is_undecided |= !self.is_current;
        let is_staged = needs_staging(&assignment.spec)
            || id.is_preparation()
            || conditions.needs_empty_directory;
        conditions.admit(self.stage(id), is_staged, now)
    }

    /// Marks the assignments as outdated, because a new session with the leader begins.
    ///
    /// In a different or restored cluster, the same attempt id may belong to another job. So the assignments and the attempts that have
    /// not launched are then dropped. Returns those attempts, whose downloads must be cancelled.
    pub fn begin_session(&mut self, is_new_cluster: bool) -> Vec<AttemptId> {
        (self.is_current, self.needs_report) = (false, true);
        if !is_new_cluster {
            return Vec::new();
        }
        (self.assignments, self.preparations) = Default::default();
        let outdated = self.select(|it| matches!(it, Stage::Downloading | Stage::Downloaded));
        self.entries.retain(|attempt, _| !outdated.contains(attempt));
        outdated
    }

    pub fn assign(&mut self, assignments: Vec<Assignment>, now: Now) {
        // Repeat a stop whose reason has changed: a preempted job that is then cancelled needs no time for a checkpoint.
        for new in assignments.iter().filter(|new| new.stop.is_some()) {
            if self.assignment(new.attempt).is_some_and(|old| old.stop != new.stop) {
                self.handle(new.attempt, Event::StopIsOutdated, now);
            }
        }
        (self.preparations, self.assignments) =
            assignments.into_iter().partition(|it| it.attempt.is_preparation());
        // The leader may be waiting to learn that this worker is reconciled.
        self.needs_report |= !self.is_current;
        self.is_current = true;
    }

    pub fn assigned(&self) -> impl Iterator<Item = &Assignment> {
        self.assignments.iter().chain(&self.preparations)
    }

    pub fn assignment(&self, attempt: AttemptId) -> Option<&Assignment> {
        self.assigned().find(|assignment| assignment.attempt == attempt)
    }

    pub fn stage(&self, attempt: AttemptId) -> &Stage {
        self.entries.get(&attempt).map_or(&Stage::Waiting, |entry| &entry.stage)
    }

    /// Returns the attempts that have begun, and whose stage is wanted.
    pub fn select(&self, is_wanted: fn(&Stage) -> bool) -> Vec<AttemptId> {
        self.entries.iter().filter(|(_, it)| is_wanted(&it.stage)).map(|(id, _)| *id).collect()
    }

    /// Whether an assigned attempt waits to be admitted.
    pub fn has_waiting(&self) -> bool {
        self.assigned()
            .any(|it| matches!(self.stage(it.attempt), Stage::Waiting | Stage::Downloaded))
    }

    /// Whether the next status report can wait for more results, because the worker will not run out of work meanwhile. That is so
    /// while more tasks are queued here than have finished since the last report.
    pub fn can_batch_results(&self) -> bool {
        let is_queued = |it: &&Assignment| it.prefetched && !self.entries.contains_key(&it.attempt);
        self.assignments.iter().filter(is_queued).nth(self.unreported).is_some()
    }

    pub fn mark_reported(&mut self) {
        (self.needs_report, self.unreported) = (false, 0);
    }

    /// Returns the unfinished attempts and their resources.
    pub fn live(&self) -> impl Iterator<Item = (AttemptId, &Held)> {
        self.entries.iter().filter(|(_, it)| !it.stage.has_ended()).map(|(id, it)| (*id, &it.held))
    }

    /// Returns the GPUs of the attempts that may have processes.
    pub fn executing_gpus(&self) -> impl Iterator<Item = (AttemptId, &GpuUuid)> {
        let gpus = self.live().flat_map(|(id, held)| held.gpus.iter().map(move |gpu| (id, gpu)));
        gpus.filter(|(id, _)| self.stage(*id).step().is_some())
    }

    /// Returns the attempts that are still executing on this worker although the leader no longer assigns them to it.
    pub fn unassigned(&self) -> Vec<AttemptId> {
        let executing = self.select(|it| matches!(it, Stage::Executing { .. }));
        executing.into_iter().filter(|id| self.assignment(*id).is_none()).collect()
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

    /// Whether the leader is not known to have withdrawn the attempt.
    pub fn is_ours(&self, attempt: AttemptId) -> bool {
        !self.is_current || self.assignment(attempt).is_some()
    }

    fn plan(&self, capacity: Capacity) -> Vec<reconcile::Action> {
        let local = |Entry { held, stage, .. }: &Entry| match stage {
            Stage::Ended(_) | Stage::Archived => Local::Ended,
            Stage::Uploading { resources: Resources::Released(_), .. } => {
                Local::Live { cpus: MilliCpus(0), memory: Bytes(0), stopping: false }
            }
            _ => {
                let stopping = matches!(stage, Stage::Executing { is_stopping: true, .. });
                Local::Live { cpus: held.cpus, memory: held.memory, stopping }
            }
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

    /// Releases what the backlog allows, and returns [`Report::releasable`](drigs_client::rpc::session::Report::releasable).
    pub fn release(&mut self, now: Now) -> Vec<(AttemptId, Millis)> {
        let mut captured = Vec::from_iter(self.entries.iter().filter_map(|(id, it)| {
            let Stage::Uploading { resources, .. } = it.stage else { return None };
            let (Resources::Captured(at) | Resources::Released(at)) = resources else {
                return None;
            };
            Some((resources == Resources::Captured(at), at, *id, it.held.gpus.clone()))
        }));
        captured.order_by_key(|(is_held, at, ..)| (*is_held, *at));
        let (mut backlog, mut released) = (Vec::new(), Vec::new());
        for (is_held, at, id, gpus) in captured.into_iter().filter(|it| !it.3.is_empty()) {
            let has_room = |gpu| backlog.iter().filter(|it| *it == gpu).count() < MAX_BACKLOG;
            if !is_held || gpus.iter().all(has_room) {
                self.handle(id, Event::Released, now);
                backlog.extend(gpus);
                released.push((id, now.boot.since(at)));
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
        let entry = self.entries.get(attempt).filter(|it| it.stage.step().is_some())?;
        let gpus = slice.gpus.clone();
        Some(Tenant { attempt: *attempt, gpus, nonce: entry.nonce.clone(), shim: entry.shim })
    }

    pub fn reports(&self) -> impl Iterator<Item = AttemptReport> + '_ {
        self.entries.iter().filter(|(id, _)| !id.is_preparation()).filter_map(|(attempt, entry)| {
            let phase = match &entry.stage {
                Stage::Ended(outcome) => Phase::Ended(outcome.clone()),
                Stage::Uploading { outcome, .. } if outcome.is_own_result() => {
                    Phase::Uploading(Ending::new(outcome.reason, outcome.at))
                }
                _ => entry.is_reported().then_some(Phase::Running)?,
            };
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

    /// Records the settings with which an attempt is launched.
    pub fn set_launch(&mut self, launch: &Launch) {
        if let Some(entry) = self.entries.get_mut(&launch.attempt) {
            (entry.held, entry.nonce) = (launch.held.clone(), launch.nonce.clone());
            entry.time_limit = Some(launch.time_limit);
        }
    }

    /// Returns each executing attempt whose time limit may have changed since it was written to disk, with the leader's current
    /// limit.
    pub fn changed_time_limits(&self) -> Vec<(AttemptId, Option<Millis>)> {
        let is_changed = |(attempt, limit): &(AttemptId, Option<Millis>)| {
            let entry = self.entries.get(attempt).filter(|it| it.stage.step().is_some());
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

    pub fn set_shim(&mut self, attempt: AttemptId, shim: Process) {
        self.entries.entry(attempt).and_modify(|entry| entry.shim = Some(shim));
    }

    /// Records the progress of a coordinated attempt, and requests a report if it has changed.
    pub fn set_progress(&mut self, attempt: AttemptId, progress: Progress) {
        if let Some(entry) = self.entries.get_mut(&attempt) {
            self.needs_report |= entry.progress.replace(progress) != Some(progress);
        }
    }

    /// Returns the value of [`Report::progress`](drigs_client::rpc::session::Report::progress).
    pub fn progress(&self) -> Vec<(AttemptId, Progress)> {
        let running = self.entries.iter().filter(|(_, it)| it.is_reported());
        let running = running.filter(|(_, it)| matches!(it.stage, Stage::Executing { .. }));
        running.filter_map(|(id, it)| Some((*id, it.progress?))).collect()
    }

    /// Describes what the attempts are doing before or after their command, unless they only wait for their other nodes.
    pub fn activities(&self, transferred: &dyn Fn(AttemptId) -> Bytes) -> Vec<(AttemptId, String)> {
        let describe = |id, entry: &Entry| {
            let doing = match &entry.stage {
                Stage::Downloading => "downloading its data",
                Stage::Uploading { .. } => "uploading its results",
                stage if stage.step()? != Step::Setup || entry.progress.is_some() => return None,
                _ => return Some(String::from("setting up the job's environment or datasets")),
            };
            Some(format!("{doing} ({} so far)", transferred(id)))
        };
        self.entries.iter().filter_map(|(id, it)| Some((*id, describe(*id, it)?))).collect()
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
        let reported = self.entries.iter().filter(|(_, it)| it.is_reported());
        let mut all =
            Vec::from_iter(reported.filter_map(|(id, it)| Some((*id, it.warning.clone()?))));
        all.dedup_by_key(|(id, _)| id.task.job);
        all
    }
}

impl Entry {
    fn is_reported(&self) -> bool {
        !matches!(self.stage, Stage::Downloading | Stage::Downloaded)
            && self.stage.step() != Some(Step::Starting)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::system::clock::BootTime;
    use drigs_client::rpc::samples;
    use drigs_core::model::{EndReason, Timestamp};

    const NOW: Now = Now { wall: Timestamp(0), boot: BootTime(0) };

    #[test]
    fn results_are_batched_until_half_of_the_queue_has_finished() {
        let queued =
            |index| Assignment { prefetched: true, ..samples::order(index, Arc::default()) };
        let assignments: Vec<_> = (0..4).map(queued).collect();
        let mut attempts = Attempts::default();
        attempts.assign(assignments.clone(), NOW);
        let mut finish = |index: usize| {
            let outcome = Ending::new(EndReason::Success, NOW.wall);
            attempts.handle(assignments[index].attempt, Event::Finished(outcome), NOW);
            attempts.can_batch_results()
        };
        assert_eq!([finish(0), finish(1)], [true, false]);
        attempts.mark_reported();
        assert!(attempts.can_batch_results());
    }
}
