//! Gives a new job the checkpoints of the job that it [resumes](Resume).

use super::blobs::MAX_UPLOADS;
use crate::model::{BlobKey, BlobKind, BlobRef, JobId, JobSpec, Resume, TaskId, UserName};
use crate::state::{Conflict, Rejection, State};

impl State {
    pub(super) fn check_resume(&self, spec: &JobSpec, user: &UserName) -> Result<(), Rejection> {
        let Some(resume) = spec.remote().resume else { return Ok(()) };
        let found = self.resumed_checkpoints(spec);
        let is_missing = found.is_empty() && spec.remote().resume_output.is_none();
        if is_missing || found.iter().any(|(.., blob)| blob.owner != *user) {
            return Err(Conflict::NoCheckpoint(resume).into());
        }
        if found.len() > Resume::MAX_CHECKPOINTS {
            return Err(Conflict::TooManyCheckpoints.into());
        }
        match self.blobs.len() - self.blob_index.log_count + found.len() < MAX_UPLOADS {
            true => Ok(()),
            false => Err(Rejection::TooManyBlobs(MAX_UPLOADS)),
        }
    }

    /// Records the checkpoints as those of attempt 0 of the new tasks. The data is stored once, so the copies need no quota.
    pub(super) fn copy_checkpoints(&mut self, job: JobId, spec: &JobSpec) {
        let array = spec.array.is_some();
        for (task, node, blob) in self.resumed_checkpoints(spec) {
            let key = BlobKey { job, kind: BlobKind::Checkpoint, task, attempt: 0, node };
            self.insert_blob(key, BlobRef { sequence: 0, array, ..blob });
        }
    }

    /// Deletes the checkpoints that a resumed task has inherited for node numbers that its attempt does not have.
    ///
    /// Nodes that are not coordinated each replace only their own checkpoint. If the original job had more nodes, the extra
    /// checkpoints would never be replaced, and every restore would go back to their step.
    pub(super) fn drop_unused_copies(&mut self, task: TaskId) {
        let attempt = self.tasks.get(&task).and_then(|it| it.attempt());
        let nodes = attempt.map_or(u32::MAX, |it| it.parts.len() as u32);
        let keys = self.task_blobs(task, BlobKind::Checkpoint).map(|(key, _)| *key);
        for key in Vec::from_iter(keys.filter(|it| it.attempt == 0 && it.node >= nodes)) {
            self.delete_blob(key);
        }
    }

    /// Returns the checkpoints with the index of their new task and their node. It stops after one more than the limit.
    fn resumed_checkpoints(&self, spec: &JobSpec) -> Vec<(u32, u32, BlobRef)> {
        let remote = spec.remote();
        let resume =
            remote.resume.filter(|_| remote.checkpoint_sync || remote.resume_output.is_none());
        let Some(Resume { job, task }) = resume else { return Vec::new() };
        let (indices, mut found) = (spec.indices(), Vec::new());
        for (key, blob) in self.blobs_of(job, Some(BlobKind::Checkpoint)) {
            let room = Resume::MAX_CHECKPOINTS + 1 - found.len();
            let copy = |index| (index, key.node, blob.clone());
            match task {
                Some(task) if task == key.task => found.extend(indices.iter().take(room).map(copy)),
                None if room > 0 && indices.contains(key.task) => found.push(copy(key.task)),
                Some(_) | None => {}
            }
        }
        found
    }
}
