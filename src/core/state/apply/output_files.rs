//! Records output files that are stored after the fact, and holds back the jobs that need them.

use std::sync::Arc;

use super::blobs::MAX_UPLOADS;
use crate::level::{OUTPUT_FILES_LEVEL, SNAPSHOTS_LEVEL};
use crate::model::{
    Attempt, AttemptId, BlobCopy, BlobKey, BlobKind, BlobRef, EndReason, Ending, Job, JobId,
    LateUpload, OutputState, TaskId, WorkerId,
};
use crate::state::{Conflict, Event, Outcome, Rejection, State};

impl State {
    /// Makes a new job wait, if it needs output files.
    pub(super) fn await_output(&self, job: &mut Job) {
        let (remote, is_new) = (job.spec.remote(), self.counters.feature_level >= SNAPSHOTS_LEVEL);
        let resumed = remote.resume.zip(remote.resume_output);
        // The leader knows the jobs that have left memory.
        let is_settled = |id| {
            let has_no_newer = |it: &Job| it.output.iter().all(|it| it.newer_on_workers.is_empty());
            self.jobs.get(&id).is_some_and(|it| it.is_finished() && has_no_newer(it))
        };
        let awaits_end =
            is_new && resumed.is_some_and(|(it, how)| !how.from_snapshot && !is_settled(it.job));
        let may_be_output =
            |it: &JobId| self.is_read_by_output(*it) || (is_new && !self.jobs.contains(it));
        let input = remote.inputs.iter().map(|it| it.job).find(may_be_output);
        if let Some(source) = resumed.map(|it| it.0.job).or(input) {
            let reason = format!("waiting until the output files of job {source} are stored");
            job.change_output(|it| (it.awaited, it.awaits_end) = (Some(reason), awaits_end));
        }
    }

    /// Whether its owner's input from `job` is its output files. The leader checks the jobs that have left memory.
    pub(super) fn is_read_by_output(&self, job: JobId) -> bool {
        let (level, source) = (self.counters.feature_level, self.jobs.get(&job));
        let ignores_artifacts = level >= SNAPSHOTS_LEVEL && source.is_some();
        level >= OUTPUT_FILES_LEVEL
            && (ignores_artifacts || self.blobs_of(job, Some(BlobKind::Artifacts)).next().is_none())
            && source.is_none_or(Job::gives_output)
    }

    pub(super) fn attach_blob(&mut self, upload: LateUpload) -> Result<(), Rejection> {
        let LateUpload { key, owner, tree, complete, array, gc_epoch } = upload;
        self.check_dependency(key.job).or(Err(Rejection::UnknownJob(key.job)))?;
        if self.is_data_deleted(key.job) {
            return Err(Conflict::DataDeleted(key.job).into());
        }
        self.check_gc_epoch(Some(gc_epoch))?;
        let old = self.blobs.get(&key);
        if key.kind == BlobKind::Output && old.is_some_and(|it| it.complete) {
            return Ok(());
        }
        self.check_storage(&owner, key.kind, tree, old.map(|it| it.tree))?;
        if old.is_some() {
            self.delete_blob(key);
        }
        let at = self.now();
        self.insert_blob(
            key,
            BlobRef { owner, tree, at, sequence: 0, complete, array, worker: None },
        );
        if self.jobs.get(&key.job).is_none_or(Job::is_finished) {
            self.cancel_retention(key.job);
            self.start_retention(key.job);
        }
        Ok(())
    }

    pub(super) fn explain_output_wait(
        &mut self,
        id: JobId,
        reason: String,
    ) -> Result<(), Rejection> {
        if let Some(mut job) = self.awaiting_job(id)? {
            job.change_output(|it| (it.awaited, it.early_worker) = (Some(reason), None));
            self.put_job(id, job);
        }
        Ok(())
    }

    pub(super) fn allow_early_start(
        &mut self,
        id: JobId,
        attempt: AttemptId,
        worker: WorkerId,
    ) -> Outcome {
        let Some(mut job) = self.awaiting_job(id)? else { return Ok(Vec::new()) };
        job.change_output(|it| (it.local_source, it.early_worker) = (Some(attempt), Some(worker)));
        let events = Vec::from_iter((!job.is_blocked()).then_some(Event::JobUnblocked(id)));
        self.put_job(id, job);
        Ok(events)
    }

    pub(super) fn provide_output(
        &mut self,
        id: JobId,
        copies: &[BlobCopy],
        warning: Option<String>,
        output_inputs: Vec<JobId>,
    ) -> Outcome {
        let Some(mut job) = self.awaiting_job(id)? else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        for &BlobCopy { from, task, node } in copies {
            let blob = self.blobs.get(&from).filter(|it| it.owner == job.user);
            let blob = blob.ok_or(Conflict::DataDeleted(from.job))?.clone();
            let is_snapshot = from.kind == BlobKind::Checkpoint && job.awaits_end();
            let kind = if is_snapshot { from.kind } else { BlobKind::Output };
            found.push((BlobKey { job: id, kind, task, attempt: 0, node }, blob));
        }
        if self.blobs.len() - self.blob_index.log_count + found.len() >= MAX_UPLOADS {
            return Err(Rejection::TooManyBlobs(MAX_UPLOADS));
        }
        let array = job.spec.array.is_some();
        for (key, blob) in found {
            if !self.blobs.contains(&key) {
                self.insert_blob(key, BlobRef { sequence: 0, array, ..blob });
            }
        }
        job.change_output(|it| {
            (it.awaited, it.awaits_end, it.output_inputs) = (None, false, output_inputs);
            (it.local_source, it.early_worker) = (None, None);
        });
        job.warning = job.warning.or(warning.map(Arc::new));
        let events = Vec::from_iter((!job.is_blocked()).then_some(Event::JobUnblocked(id)));
        self.put_job(id, job);
        Ok(events)
    }

    /// The job still awaits the files afterwards, so a requeue tries again.
    pub(super) fn refuse_output(&mut self, id: JobId, reason: String) -> Outcome {
        let mut events = Vec::new();
        if self.awaiting_job(id)?.is_some() {
            let ending = Ending::new(EndReason::DependencyFailed, self.now());
            self.fail_waiting_tasks(id, Ending { message: Some(reason), ..ending }, &mut events);
            self.finish_if_done(id, &mut events);
        }
        Ok(events)
    }

    /// Records that an attempt of `task` has left output files, so that a later one can say so.
    pub(super) fn record_left_output(&mut self, task: TaskId) {
        let mut job = self.jobs.get(&task.job).expect("a task's job is in memory").clone();
        if self.counters.feature_level >= OUTPUT_FILES_LEVEL {
            job.change_output(|it| it.left_by.insert(task.index));
            self.put_job(task.job, job);
        }
    }

    /// Records whether the snapshot or the workers have the files with which an attempt that has run has ended.
    pub(super) fn record_newest_files(&mut self, id: AttemptId, attempt: &Attempt) {
        let snapshot = self.task_blobs(id.task, BlobKind::Checkpoint).filter(|it| it.1.complete);
        let (own, earlier): (Vec<_>, Vec<_>) =
            snapshot.map(|(key, it)| (*key, it.clone())).partition(|it| it.0.attempt == id.number);
        for (key, blob) in earlier {
            self.delete_blob(key);
            self.insert_blob(key, BlobRef { complete: false, ..blob });
        }
        let is_newer = own.is_empty()
            && attempt.parts.iter().all(|it| it.ending().is_some_and(|it| it.has_newer_files));
        self.change_output(id.task.job, |it| match is_newer {
            true => it.newer_on_workers.insert(id.task.index),
            false => _ = it.newer_on_workers.remove(id.task.index),
        });
    }

    /// Warns the job's owner, until the task has stored a later snapshot.
    pub(super) fn record_unstored(&mut self, attempt: AttemptId, cause: &str) {
        if self.is_news_of_no_room(attempt) {
            let (task, cause) =
                (attempt.task, String::from_iter(cause.chars().take(Job::MAX_WARNING_CHARS)));
            let warning = format!(
                "task {task} cannot store its newest snapshot, so an earlier one stays, if it has any: {cause}"
            );
            self.change_output(task.job, |it| it.unstored = Some((task.index, warning)));
            self.notify_unstored(task);
        }
    }

    /// Leaves the job untouched if nothing changes.
    pub(super) fn change_output(&mut self, id: JobId, change: impl FnOnce(&mut OutputState)) {
        let old = self.jobs.get(&id).expect("a task's job is in memory");
        let mut job = old.clone();
        job.change_output(change);
        if job.output != old.output {
            self.put_job(id, job);
        }
    }

    fn awaiting_job(&self, id: JobId) -> Result<Option<Job>, Rejection> {
        Ok(Some(self.unfinished_job(id)?).filter(|it| it.awaited_output().is_some()).cloned())
    }
}
