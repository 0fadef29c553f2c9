//! Records output files that are stored after the fact, and holds back the jobs that need them.

use std::sync::Arc;

use super::blobs::MAX_UPLOADS;
use crate::level::OUTPUT_FILES_LEVEL;
use crate::model::{
    BlobCopy, BlobKey, BlobKind, BlobRef, EndReason, Ending, Job, JobId, LateUpload, TaskId,
};
use crate::state::{Conflict, Event, Outcome, Rejection, State};

impl State {
    /// Makes a new job wait, if it needs output files.
    pub(super) fn await_output(&self, job: &mut Job) {
        let remote = job.spec.remote();
        let resumed = remote.resume.filter(|_| remote.resume_output.is_some()).map(|it| it.job);
        let mut inputs = remote.inputs.iter().map(|it| it.job);
        if let Some(source) = resumed.or_else(|| inputs.find(|it| self.is_read_by_output(*it))) {
            let reason = format!("waiting until the output files of job {source} are stored");
            job.change_output(|it| it.awaited = Some(reason));
        }
    }

    /// Whether an input from `job` can only be its output files. The leader checks the jobs that have left memory.
    pub(super) fn is_read_by_output(&self, job: JobId) -> bool {
        let has_only_output =
            |it: &Job| it.spec.remote().artifacts.is_empty() && it.spec.may_have_own_dir();
        self.counters.feature_level >= OUTPUT_FILES_LEVEL
            && self.blobs_of(job, Some(BlobKind::Artifacts)).next().is_none()
            && self.jobs.get(&job).is_none_or(has_only_output)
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
            job.change_output(|it| it.awaited = Some(reason));
            self.put_job(id, job);
        }
        Ok(())
    }

    pub(super) fn provide_output(
        &mut self,
        id: JobId,
        copies: &[BlobCopy],
        warning: Option<String>,
    ) -> Outcome {
        let Some(mut job) = self.awaiting_job(id)? else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        for &BlobCopy { from, task, node } in copies {
            let blob = self.blobs.get(&from).filter(|it| it.owner == job.user);
            let blob = blob.ok_or(Conflict::DataDeleted(from.job))?.clone();
            found.push((BlobKey { job: id, kind: BlobKind::Output, task, attempt: 0, node }, blob));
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
        job.change_output(|it| it.awaited = None);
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

    fn awaiting_job(&self, id: JobId) -> Result<Option<Job>, Rejection> {
        Ok(Some(self.unfinished_job(id)?).filter(|it| it.awaited_output().is_some()).cloned())
    }
}
