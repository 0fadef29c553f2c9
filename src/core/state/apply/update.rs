//! The command that changes the settings of an unfinished job.

use std::sync::Arc;

use crate::level::SNAPSHOTS_LEVEL;
use crate::model::{
    Attempt, BlobKind, Capabilities, Collect as _, Job, JobId, JobSpec, JobUpdate, Millis, TaskId,
    WorkerId,
};
use crate::state::{Conflict, Event, InvalidValue, Outcome, Rejection, State, Touched};

impl State {
    pub(super) fn update_job(&mut self, id: JobId, update: &JobUpdate) -> Outcome {
        let old = self.unfinished_job(id)?;
        if let Some(setting) = update.setting_of_waiting_jobs().filter(|_| self.active_of(id) > 0) {
            return Err(Conflict::JobStarted { job: id, setting }.into());
        }
        let spec = self.updated_spec(old, update)?;
        let has_new_limit = spec.time_limit != old.spec.time_limit;
        if has_new_limit {
            self.check_new_time_limit(id, old, spec.time_limit)?;
        }
        let has_new_artifacts = spec.remote().artifacts != old.spec.remote().artifacts;
        if has_new_artifacts {
            self.check_new_artifacts(id)?;
        }
        let becomes_resumable = update.resumable && !old.spec.remote().resumable;
        if becomes_resumable {
            self.check_can_become_resumable(id, &old.spec)?;
        }
        let mut job =
            Job { spec: Arc::new(spec), revision: old.revision.wrapping_add(1), ..old.clone() };
        if has_new_artifacts && self.counters.feature_level >= SNAPSHOTS_LEVEL {
            job.change_output(|it| it.gave_output = old.gives_output());
        }
        if update.dependencies.is_some() {
            self.replace_dependencies(id, &mut job)?;
        }
        if update.name.is_some() {
            // The name decides which jobs a `singleton` dependency waits for.
            self.check_no_cycle(id, &job)?;
            self.mark_waiters(id, std::iter::empty());
            self.indexes.marked.insert(id);
        }
        self.put_job(id, job);
        self.clear_refusals(id);
        if has_new_limit || has_new_artifacts || becomes_resumable {
            self.refresh_assignments(id);
        }
        Ok(vec![Event::JobUpdated(id)])
    }

    /// Returns the job's spec with an update applied. Unless the job moves to another queue, only the changed settings are checked
    /// against the queue's limits. A job can thus still be updated after an admin has lowered a limit that it now exceeds.
    fn updated_spec(&self, job: &Job, update: &JobUpdate) -> Result<JobSpec, Rejection> {
        let mut spec = update.apply_to(&job.spec).map_err(InvalidValue::Spec)?;
        if update.time_limit.is_some() {
            self.check_max_time(&spec.queue, spec.time_limit)?;
        }
        if let Some(priority) = update.priority {
            self.check_max_priority(&spec.queue, priority)?;
        }
        if spec.queue != job.spec.queue {
            self.check_queue(&spec.queue, &job.user)?;
            self.check_queue_limits(&spec)?;
            if update.time_limit.is_none() {
                spec.time_limit = self.time_limit_in_queue(&spec);
            }
        }
        Ok(spec)
    }

    /// Replaces the dependencies that a job waits for with those in its updated spec. Rejects a dependency that can no longer be
    /// met, because accepting it would fail the job at once.
    fn replace_dependencies(&self, id: JobId, job: &mut Job) -> Result<(), Rejection> {
        job.spec.dependencies.iter().try_for_each(|it| self.check_dependency(it.job))?;
        self.check_conditions(&job.spec)?;
        job.waits_for = job.spec.dependencies.iter().map(|it| (it.job, it.kind)).into_map();
        if let Some((on, kind)) = self.failed_dependency(&job.waits_for) {
            return Err(Conflict::DependencyFailed(format!("{kind}:{on}")).into());
        }
        job.waits_for.retain(|on, _| self.job_succeeded(*on).is_none());
        let (blockers, failed) = self.new_blockers(id, job);
        if let Some(condition) = failed {
            return Err(Conflict::DependencyFailed(condition.to_string()).into());
        }
        job.blockers = blockers;
        self.check_no_cycle(id, job)
    }

    /// Checks that the workers of the job's attempts will store artifacts that are added now.
    fn check_new_artifacts(&self, id: JobId) -> Result<(), Rejection> {
        let follows = |attempt: &Attempt| {
            let [part] = &attempt.parts[..] else { return false };
            let worker = self.workers.get(&part.slice.worker);
            worker.is_some_and(|it| it.capabilities.contains(Capabilities::OUTPUT_FILES))
        };
        match self.tasks_of(id).find(|(_, task)| !task.attempt().is_none_or(follows)) {
            Some((task, _)) => Err(Conflict::FixedArtifacts(*task).into()),
            None => Ok(()),
        }
    }

    fn check_can_become_resumable(&self, id: JobId, spec: &JobSpec) -> Result<(), Rejection> {
        let has_begun = self.active_of(id) > 0
            || spec.remote().resume.is_some()
            || self.blobs_of(id, Some(BlobKind::Checkpoint)).next().is_some();
        if spec.remote().checkpoint_sync && has_begun {
            return Err(Conflict::AlreadySynced(id).into());
        }
        for (&task, row) in self.tasks_of(id) {
            let parts = row.attempt().into_iter().flat_map(|it| &it.parts);
            let mut workers = parts.filter_map(|it| self.workers.get(&it.slice.worker));
            if let Some(old) = workers.find(|it| !it.capabilities.contains(Capabilities::LAYERS)) {
                return Err(Conflict::FixedResumable { task, worker: old.name.clone() }.into());
            }
        }
        Ok(())
    }

    /// Checks that a new time limit can be applied to every attempt of the job that is not being stopped.
    fn check_new_time_limit(
        &self,
        id: JobId,
        job: &Job,
        limit: Option<Millis>,
    ) -> Result<(), Rejection> {
        for (task, row) in self.tasks_of(id) {
            let Some(attempt) = row.attempt().filter(|attempt| attempt.stop.is_none()) else {
                continue;
            };
            let elapsed = attempt.command_start().map_or(Millis(0), |at| self.now().since(at));
            if job.spec.time_limit.is_some_and(|old| old <= elapsed) {
                // One task that has timed out must not prevent a change for the rest of its array.
                if job.spec.tasks() == 1 {
                    return Err(Conflict::TimedOut(id).into());
                }
                continue;
            }
            if limit.is_some_and(|limit| limit <= elapsed) {
                return Err(Conflict::TimeElapsed { task: *task, elapsed }.into());
            }
            self.check_workers_allow(*task, job, attempt, limit)?;
        }
        Ok(())
    }

    /// Checks that the attempt's workers can enforce a new time limit, and are not reserved for other users before it ends.
    fn check_workers_allow(
        &self,
        task: TaskId,
        job: &Job,
        attempt: &Attempt,
        limit: Option<Millis>,
    ) -> Result<(), Rejection> {
        let start = attempt.command_start().unwrap_or(self.now());
        let counts_grace = self.counters.feature_level >= crate::level::STAGES_LEVEL;
        let grace = if counts_grace { job.spec.stop.grace } else { Millis(0) };
        for id in attempt.parts.iter().filter(|part| part.is_live()).map(|part| part.slice.worker) {
            let worker =
                self.workers.get(&id).expect("a live part's worker is registered").name.clone();
            if !attempt.adjustable || !self.can_adjust_time_limits(id) {
                return Err(Conflict::FixedTimeLimit { task, worker }.into());
            }
            let Some((_, from)) = self.rules().reserved_from(id, &job.user, self.now()) else {
                continue;
            };
            let max = from.since(start + grace);
            let ends_in_time = |limit: Option<Millis>| limit.is_some_and(|limit| limit <= max);
            if ends_in_time(job.spec.time_limit) && !ends_in_time(limit) {
                return Err(Conflict::ReservationAhead { task, worker, max }.into());
            }
        }
        Ok(())
    }

    pub(super) fn can_adjust_time_limits(&self, worker: WorkerId) -> bool {
        self.workers
            .get(&worker)
            .is_some_and(|row| row.capabilities.contains(Capabilities::JOB_UPDATES))
    }

    /// Marks the workers that run the job as changed, after an update of its spec. The leader then sends them the new spec, and the
    /// scheduler recomputes when the job's attempts will end.
    fn refresh_assignments(&mut self, id: JobId) {
        let parts =
            self.tasks_of(id).filter_map(|(_, task)| task.attempt()).flat_map(|it| &it.parts);
        for worker in parts.map(|part| part.slice.worker).collect::<Vec<_>>() {
            *self.assignment_versions.entry(worker).or_default() += 1;
            self.feed.push(Touched::Room(worker));
        }
    }
}
