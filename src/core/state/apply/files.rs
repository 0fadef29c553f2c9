//! The files that are submitted with a job. Small uploads can be inline, as part of the job; others are in the blob store.

use std::sync::Arc;

use crate::level::REQUEUE_FILES;
use crate::model::{BlobKey, BlobKind, BlobRef, Bytes, Job, JobId, JobSpec, UserName};
use crate::state::{Rejection, State};

/// Maximum total size of the files that are stored inline (in the job's record) for all unfinished jobs.
const MAX_UPLOAD_TOTAL: Bytes = Bytes::from_mib(256);
/// Maximum total size of the files that are kept inline (in the job's record) so that finished jobs can be requeued.
const MAX_KEPT_TOTAL: Bytes = Bytes::from_mib(64);

impl State {
    /// Enforces the total upload limit. Every controller keeps uploaded files in memory until their job finishes.
    pub(super) fn check_upload_limit(&self, spec: &JobSpec) -> Result<(), Rejection> {
        let kept = self.indexes.files;
        match spec.files.as_ref().is_some_and(|files| kept + files.size > MAX_UPLOAD_TOTAL) {
            true => Err(Rejection::NoRoomForFiles { kept }),
            false => Ok(()),
        }
    }

    /// Checks a job's files in the blob store against the size limit and the user's quota.
    pub(super) fn check_stored_files(
        &self,
        spec: &JobSpec,
        user: &UserName,
    ) -> Result<(), Rejection> {
        let Some(tree) = spec.remote().files else { return Ok(()) };
        let limit = self.settings().max_files_size;
        if tree.size > limit {
            return Err(Rejection::FilesTooLarge { size: tree.size, limit });
        }
        self.check_storage(user, BlobKind::Files, tree, None)
    }

    /// Protects a new job's files in the blob store from garbage collection.
    pub(super) fn reference_files(&mut self, id: JobId, job: &Job) {
        let remote = job.spec.remote();
        let trees =
            [(BlobKey::files(id), remote.files), (BlobKey::file_times(id), remote.file_times)];
        for (key, tree) in trees {
            let Some(tree) = tree else { continue };
            let (owner, at, array) = (job.user.clone(), self.now(), job.spec.array.is_some());
            self.insert_blob(
                key,
                BlobRef { owner, tree, at, sequence: 0, complete: true, array, worker: None },
            );
        }
    }

    /// Checks that a finished job still has the files that it needs to run again.
    pub(super) fn check_files_kept(&self, id: JobId, spec: &JobSpec) -> Result<(), Rejection> {
        if spec.files.is_some() && self.counters.feature_level < REQUEUE_FILES {
            return Err(Rejection::FilesGone(id));
        }
        let inline_gone = spec.files.as_ref().is_some_and(|files| files.packed.is_none());
        let stored_gone =
            spec.remote().files.is_some() && !self.blobs.contains(&BlobKey::files(id));
        if inline_gone || stored_gone {
            return Err(Rejection::FilesExpired(id));
        }
        self.check_upload_limit(spec)
    }

    /// Limits the memory used by uploaded files that are kept in finished jobs' records for a possible requeue. While the total
    /// exceeds the limit, drops the files of the job that finished first.
    pub(super) fn evict_inline_files(&mut self) {
        while self.indexes.kept_files_size > MAX_KEPT_TOTAL
            && let Some(&(_, id)) = self.indexes.kept_files.first()
        {
            self.drop_inline_files(id);
        }
    }

    pub(super) fn drop_inline_files(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id) else { return };
        if job.spec.files.as_ref().is_some_and(|files| files.packed.is_some()) {
            let spec = Arc::new(job.spec.without_file_contents());
            self.put_job(id, Job { spec, ..job.clone() });
        }
    }
}
