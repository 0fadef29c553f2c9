//! Commands that record and delete uploads in the blob store.

use crate::level::{
    COORDINATED_GANGS, OUTPUT_DELETION, OVERLAP_LEVEL, PROTECTION_LEVEL, WORKER_FAULTS_LEVEL,
};
use crate::model::{
    BlobChange, BlobCommit, BlobKey, BlobKind, BlobRef, Bytes, EventKind, Hold, JobId, Note,
    TaskId, TreeRef, UserName,
};
use crate::state::{Outcome, Rejection, State};

/// Maximum number of stored uploads other than logs. Every controller keeps their records in memory.
pub(super) const MAX_UPLOADS: usize = 400_000;
/// Maximum number of stored logs. Beyond it, a new log evicts an old one.
const MAX_LOGS: usize = 100_000;
/// Maximum number of uploads that one command deletes, so that a large array cannot stall the Raft log.
const MAX_DELETED: usize = 10_000;
/// Maximum number of ranges in [`deleted_jobs`](crate::state::Counters::deleted_jobs). Beyond it, the oldest jobs are dropped.
const MAX_DELETED_RANGES: usize = 1024;

impl State {
    pub(super) fn change_blobs(&mut self, change: BlobChange) -> Outcome {
        match change {
            BlobChange::Commit(commit) => self.commit_blob(commit)?,
            BlobChange::CommitPart(commit) => self.commit_part(commit)?,
            BlobChange::CommitGang(commit) => self.commit_gang(commit)?,
            BlobChange::Attach(upload) => self.attach_blob(upload)?,
            BlobChange::Await { job, reason } => self.explain_output_wait(job, reason)?,
            BlobChange::Provide { job, copies, warning, output_inputs } => {
                return self.provide_output(job, &copies, warning, output_inputs);
            }
            BlobChange::StartEarly { job, attempt, worker } => {
                return self.allow_early_start(job, attempt, worker);
            }
            BlobChange::NoRoom { attempt, cause } => self.record_unstored(attempt, &cause),
            BlobChange::Refuse { job, reason } => return self.refuse_output(job, reason),
            BlobChange::Delete { job, kind } => {
                self.check_deletable(job, kind)?;
                self.delete_blobs(job, kind);
                if kind.is_none() && self.counters.feature_level >= WORKER_FAULTS_LEVEL {
                    self.mark_deleted(job);
                }
                // A large array takes several commands, of which only the last need do this.
                if kind.is_none()
                    && self.counters.feature_level >= OUTPUT_DELETION
                    && self.blobs_of(job, None).next().is_none()
                {
                    self.delete_output(job);
                }
            }
            BlobChange::Expire { job } => self.expire_blobs(job),
            BlobChange::AdvanceGcEpoch { from } => {
                self.check_gc_epoch(Some(from))?;
                self.counters.gc_epoch += 1;
            }
        }
        Ok(Vec::new())
    }

    pub(super) fn check_gc_epoch(&self, epoch: Option<u64>) -> Result<(), Rejection> {
        if epoch == Some(self.counters.gc_epoch) { Ok(()) } else { Err(Rejection::StaleGcEpoch) }
    }

    fn commit_blob(&mut self, commit: BlobCommit) -> Result<(), Rejection> {
        let BlobCommit { attempt, worker, epoch, kind, tree, sequence, complete, gc_epoch } =
            commit;
        let (node, job) =
            self.assigned_node(attempt, worker).ok_or(Rejection::StaleAttempt(attempt))?;
        self.worker_at_epoch(worker, epoch)?;
        self.check_gc_epoch(Some(gc_epoch))?;
        let key = BlobKey::new(kind, attempt, node);
        let previous = match kind {
            BlobKind::Files => return Err(Rejection::FilesFromWorker),
            // Only the newest checkpoint is ever restored, so it also replaces that of an earlier attempt.
            BlobKind::Checkpoint => {
                self.task_blobs(attempt.task, kind).find(|(old, _)| old.node == node)
            }
            BlobKind::Artifacts | BlobKind::Log | BlobKind::Output => {
                self.blobs.get(&key).map(|old| (&key, old))
            }
        };
        if previous.is_some_and(|(old_key, old)| {
            *old_key == key && (old.sequence, old.complete) > (sequence, complete)
        }) {
            return Ok(());
        }
        self.check_storage(&job.user, kind, tree, previous.map(|(_, old)| old.tree))?;

        let (owner, array) = (job.user.clone(), job.spec.array.is_some());
        let is_full = kind == BlobKind::Log && self.blob_index.log_count >= MAX_LOGS;
        let evicted = || if is_full { self.blob_index.log_to_evict() } else { None };
        if let Some(old) = previous.map(|(old, _)| *old).or_else(evicted) {
            self.delete_blob(old);
        }
        let is_cached = kind != BlobKind::Log && self.counters.feature_level >= OVERLAP_LEVEL;
        let worker = is_cached.then_some(worker);
        self.insert_blob(
            key,
            BlobRef { owner, tree, at: self.now(), sequence, complete, array, worker },
        );
        // An attempt on fewer nodes than the last has restored the files of all of them.
        let is_alone = self.counters.feature_level >= COORDINATED_GANGS
            && self.live_attempt(attempt).is_some_and(|it| it.parts.len() == 1);
        if kind == BlobKind::Checkpoint && is_alone {
            let others =
                self.task_blobs(attempt.task, kind).map(|it| *it.0).filter(|it| *it != key);
            Vec::from_iter(others).into_iter().for_each(|it| self.delete_blob(it));
        } else if kind == BlobKind::Checkpoint && self.job(key.job)?.spec.remote().resume.is_some()
        {
            self.drop_unused_copies(attempt.task);
        }
        self.end_lack_of_room(attempt.task, kind)
    }

    /// After an upload of this `kind`, ends a [hold](Hold::FOR_ROOM) for the job's artifacts, or the warning about the task's snapshot.
    pub(super) fn end_lack_of_room(
        &mut self,
        task: TaskId,
        kind: BlobKind,
    ) -> Result<(), Rejection> {
        let job = task.job;
        if kind == BlobKind::Checkpoint {
            self.change_output(job, |it| _ = it.unstored.take_if(|it| it.0 == task.index));
        }
        let hold = self.job(job)?.hold.as_ref();
        if kind == BlobKind::Artifacts
            && self.counters.feature_level >= PROTECTION_LEVEL
            && hold.is_some_and(|it| it.by.as_str() == Hold::FOR_ROOM)
        {
            self.release_job(job)?;
        }
        Ok(())
    }

    /// Checks an upload against its owner's storage quota and the limit on the number of uploads. An upload that does not increase
    /// the owner's total is accepted even above the quota, so that a running job can still replace its checkpoint.
    pub(super) fn check_storage(
        &self,
        user: &UserName,
        kind: BlobKind,
        tree: TreeRef,
        replaced: Option<TreeRef>,
    ) -> Result<(), Rejection> {
        let index = &self.blob_index;
        if replaced.is_none()
            && kind != BlobKind::Log
            && self.blobs.len() - index.log_count >= MAX_UPLOADS
        {
            return Err(Rejection::TooManyBlobs(MAX_UPLOADS));
        }
        let Some(quota) = self.settings().quota_of(user) else { return Ok(()) };
        let added = if index.references(user, tree) == 0 { tree.size } else { Bytes(0) };
        let freed = replaced
            .filter(|old| index.references(user, *old) == 1)
            .map_or(Bytes(0), |old| old.size);
        let used = self.stored_by(user);
        match added > freed && used + (added - freed) > quota {
            true => Err(Rejection::OverQuota { user: user.clone(), size: tree.size, used, quota }),
            false => Ok(()),
        }
    }

    fn check_deletable(&self, job: JobId, kind: Option<BlobKind>) -> Result<(), Rejection> {
        self.check_dependency(job).or(Err(Rejection::UnknownJob(job)))?;
        if self.jobs.get(&job).is_some_and(|job| !job.is_finished()) {
            return Err(Rejection::JobUnfinished(job));
        }
        let is_input = kind.is_none_or(|it| matches!(it, BlobKind::Artifacts | BlobKind::Output));
        let is_needed = |by: &JobId| {
            is_input
                || (kind == Some(BlobKind::Checkpoint)
                    && self.job(*by).is_ok_and(|it| it.awaits_end()))
        };
        match self.consumer_of(job).filter(is_needed) {
            Some(by) => Err(Rejection::ArtifactsInUse { job, by }),
            None => Ok(()),
        }
    }

    /// Deletes the job's uploads if they are due, and otherwise does nothing.
    fn expire_blobs(&mut self, job: JobId) {
        let is_due =
            self.retained_jobs.get(&job).is_some_and(|at| self.is_past_retention(*at, self.now()));
        if !is_due || self.consumer_of(job).is_some() {
            return;
        }
        self.delete_blobs(job, None);
        if self.counters.feature_level >= crate::level::RETENTION_LEVEL
            && !self.retained_jobs.contains(&job)
        {
            let text = format!(
                "job {job}: its stored data was deleted after the retention period of {}",
                self.settings().retention
            );
            self.emit(
                Some(job),
                EventKind::Other(Note { job: Some(job), ..Note::new("EXPIRED", text) }),
            );
        }
    }

    fn delete_blobs(&mut self, job: JobId, kind: Option<BlobKind>) {
        let keys: Vec<BlobKey> =
            self.blobs_of(job, kind).take(MAX_DELETED).map(|(key, _)| *key).collect();
        keys.into_iter().for_each(|key| self.delete_blob(key));
        if kind.is_none_or(|kind| kind == BlobKind::Files) {
            self.drop_inline_files(job);
        }
    }

    /// Deletes the output that the job's record quotes, and tells the store to do so in its tasks and events.
    fn delete_output(&mut self, id: JobId) {
        let job = self.jobs.get(&id).cloned();
        self.new_deleted_output.insert(id, job.as_ref().map(|it| it.highest_attempt));
        if let Some(mut job) = job {
            job.delete_output();
            self.put_job(id, job);
        }
        let note =
            Note::new(Note::DATA_DELETED, format!("job {id}: its data and output were deleted"));
        self.emit(Some(id), EventKind::Other(Note { job: Some(id), ..note }));
    }

    fn mark_deleted(&mut self, job: JobId) {
        let Ok(number) = u32::try_from(job.0) else { return };
        let deleted = &mut self.counters.deleted_jobs;
        let excess = (deleted.ranges().count() + 1).saturating_sub(MAX_DELETED_RANGES);
        for (first, last) in deleted.ranges().take(excess).collect::<Vec<_>>() {
            deleted.remove_range(first, last);
        }
        deleted.insert(number);
    }

    /// Records an upload under a key that is not in use.
    pub(super) fn insert_blob(&mut self, key: BlobKey, blob: BlobRef) {
        self.blob_index.update(key, &blob, true);
        self.blobs.insert(key, blob);
    }

    pub(super) fn delete_blob(&mut self, key: BlobKey) {
        self.blob_index.update(key, self.blobs.get(&key).expect("listed by the caller"), false);
        self.blobs.delete(&key);
        if self.blobs_of(key.job, None).next().is_none() {
            self.cancel_retention(key.job);
        }
    }

    /// Starts the retention period for the uploads of a job that has just finished.
    pub(super) fn start_retention(&mut self, job: JobId) {
        if self.blobs_of(job, None).next().is_some() {
            let now = self.retention_time(self.now());
            self.retained_jobs.insert(job, now);
            self.blob_index.retained.insert((now, job));
        }
    }

    /// Cancels the scheduled expiry of a job's uploads, because the job was requeued or has no uploads left.
    pub(super) fn cancel_retention(&mut self, job: JobId) {
        if let Some(at) = self.retained_jobs.get(&job) {
            self.blob_index.retained.remove(&(*at, job));
            self.retained_jobs.delete(&job);
        }
    }
}
