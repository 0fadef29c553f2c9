//! Read-only queries about the uploads in the blob store.

use std::ops::RangeInclusive;

use crate::model::{
    AttemptId, BlobKey, BlobKind, BlobRef, Bytes, Downloads, Input, InputTree, Job, JobId, Readers,
    Remote, Sort as _, TaskId, TreeRef, UserName, WorkerId,
};
use crate::state::{Rejection, State};

impl State {
    /// Returns a job's uploads of one kind, or of all kinds.
    pub fn blobs_of(
        &self,
        job: JobId,
        kind: Option<BlobKind>,
    ) -> impl DoubleEndedIterator<Item = (&BlobKey, &BlobRef)> {
        self.blobs.range(key_range(job, kind, None))
    }

    /// Returns a task's uploads of one kind, sorted by attempt and then by node.
    pub fn task_blobs(
        &self,
        task: TaskId,
        kind: BlobKind,
    ) -> impl DoubleEndedIterator<Item = (&BlobKey, &BlobRef)> {
        self.blobs.range(key_range(task.job, Some(kind), Some(task.index)))
    }

    /// Returns the [parts](BlobKey::part) of an attempt.
    pub(super) fn parts_of(&self, id: AttemptId) -> impl Iterator<Item = (&BlobKey, &BlobRef)> {
        let key = |node| BlobKey::new(BlobKind::Files, id, node);
        self.blobs.range(key(0)..=key(u32::MAX)).filter(|it| it.0.is_part())
    }

    /// Returns the [sequence](crate::model::GangCommit::sequence) of a gang's last commit of this kind, or 0.
    pub fn gang_sequence(&self, id: AttemptId, kind: BlobKind) -> u64 {
        let own = self.task_blobs(id.task, kind).filter(|(key, _)| key.attempt == id.number);
        own.map(|(_, it)| it.sequence).max().unwrap_or(0)
    }

    /// Returns the latest uploads of one kind (such as logs or artifacts) for one task of a job, or for all its tasks. If a task
    /// ran several times, only its most recent run that made such an upload counts.
    pub fn latest_blobs(
        &self,
        job: JobId,
        task: Option<u32>,
        kind: BlobKind,
    ) -> Vec<(&BlobKey, &BlobRef)> {
        let mut latest: Vec<(&BlobKey, &BlobRef)> = Vec::new();
        for (key, blob) in self.blobs.range(key_range(job, Some(kind), task)).rev() {
            if latest
                .last()
                .is_none_or(|(last, _)| last.task != key.task || last.attempt == key.attempt)
            {
                latest.push((key, blob));
            }
        }
        latest.reverse();
        latest
    }

    /// Returns the uploaded directories that the blob store's garbage collection must keep, each with its owner. A user's identical
    /// uploads are listed once.
    pub fn blob_roots(&self) -> impl Iterator<Item = (&UserName, TreeRef)> {
        let users = self.blob_index.users.iter();
        users.flat_map(|(user, trees)| trees.reference_counts.keys().map(move |tree| (user, *tree)))
    }

    /// Returns the size that counts against a user's storage quota. Identical uploads count once.
    pub fn stored_by(&self, user: &UserName) -> Bytes {
        self.blob_index.users.get(user).map_or(Bytes(0), |trees| trees.total())
    }

    /// Returns each user who has uploads, with their total size.
    pub fn storage_totals(&self) -> impl Iterator<Item = (&UserName, Bytes)> {
        self.blob_index.users.iter().map(|(user, trees)| (user, trees.total()))
    }

    /// Returns an unfinished job that takes the artifacts of `job` as input, and may still read them.
    pub(super) fn consumer_of(&self, job: JobId) -> Option<JobId> {
        let may_read = |id: &JobId| self.jobs.get(id).is_none_or(|it| self.may_take(job, &it.user));
        self.indexes.consumers.get(&job)?.iter().copied().find(may_read)
    }

    /// Whether `user` may have the stored data of `job` as an input.
    fn may_take(&self, job: JobId, user: &UserName) -> bool {
        self.blobs_of(job, None).next().is_none_or(|(_, it)| it.owner == *user)
            || self.is_reader(job, user)
    }

    /// Returns the trees of another user's job that `user` may read.
    pub fn granted_trees(&self, job: JobId, user: &UserName) -> Vec<(&BlobKey, &BlobRef)> {
        let kinds = Readers::KINDS.into_iter().filter(|_| self.is_reader(job, user));
        kinds.flat_map(|kind| self.blobs_of(job, Some(kind))).collect()
    }

    /// Returns the trees of other users that the unfinished `job` may download as inputs.
    pub fn granted_inputs(&self, job: JobId) -> Vec<(&BlobKey, &BlobRef)> {
        let Some(job) = self.jobs.get(&job) else { return Vec::new() };
        let granted =
            job.spec.remote().inputs.iter().filter(|it| self.is_reader(it.job, &job.user));
        let blobs = granted.flat_map(|it| self.latest_blobs(it.job, it.task, BlobKind::Artifacts));
        blobs.filter(|(_, it)| it.owner != job.user).collect()
    }

    /// Returns the inputs and the checkpoints that `worker` must download before it starts `attempt`.
    ///
    /// # Errors
    /// The attempt is not assigned to the worker, or its inputs are missing, private or too many.
    pub fn downloads(&self, attempt: AttemptId, worker: WorkerId) -> Result<Downloads, Rejection> {
        let (node, job) =
            self.assigned_node(attempt, worker).ok_or(Rejection::StaleAttempt(attempt))?;
        let mut inputs = Vec::new();
        for input in &job.spec.remote().inputs {
            if !self.may_take(input.job, &job.user) {
                return Err(Rejection::InputOfOthers(input.job));
            }
            let is_output = job.output.iter().any(|it| it.output_inputs.contains(&input.job));
            let found = self.input_blobs(input, &job.user, is_output)?;
            if inputs.len() + found.len() > Input::MAX_TREES {
                return Err(Rejection::TooManyInputs(Input::MAX_TREES));
            }
            inputs.extend(found.into_iter().map(|(key, blob)| InputTree {
                job: input.job,
                tree: blob.tree,
                path: input.path.clone(),
                directory: input.directory(key, blob),
            }));
        }
        let own_first = |mut blobs: Vec<(&BlobKey, &BlobRef)>| {
            blobs.order_by_key(|(key, _)| (key.node != node, key.node));
            Vec::from_iter(blobs.iter().map(|(_, blob)| blob.tree))
        };
        let checkpoints = Vec::from_iter(self.task_blobs(attempt.task, BlobKind::Checkpoint));
        let copies = self.task_blobs(attempt.task, BlobKind::Output);
        let (original, mut outputs): (Vec<_>, Vec<_>) = copies
            .filter(|(key, _)| key.is_output_copy())
            .partition(|(key, _)| key.node == BlobKey::ORIGINAL_FILES);
        let mut local_output = job.output.as_ref().and_then(|it| it.local_source);
        let local_files = local_output.and_then(|it| self.blobs.get(&BlobKey::files(it.task.job)));
        // Such a snapshot has everything that the task has kept of them.
        if job.spec.remote().resumable && !checkpoints.is_empty() {
            (outputs, local_output) = (Vec::new(), None);
        }
        let left_by = job.output.as_ref().map(|it| &it.left_by);
        Ok(Downloads {
            inputs,
            has_copied_checkpoints: checkpoints.iter().any(|(key, _)| key.attempt == 0),
            checkpoints: own_first(checkpoints),
            outputs: own_first(outputs),
            local_output,
            original_files: original.first().map(|it| it.1).or(local_files).map(|it| it.tree),
            has_earlier_output: left_by.is_some_and(|it| it.contains(attempt.task.index)),
        })
    }

    /// Returns the unfinished jobs that [await](crate::model::OutputState::awaited) output files.
    pub fn awaiting_output(&self) -> impl Iterator<Item = JobId> + '_ {
        self.indexes.awaiting_output.iter().copied()
    }

    /// Whether a refused upload of `attempt` means that it cannot store its snapshots, and its job does not say so yet.
    pub fn is_news_of_no_room(&self, attempt: AttemptId) -> bool {
        let mut snapshot = self.task_blobs(attempt.task, BlobKind::Checkpoint);
        let is_unwarned =
            |it: &Job| it.spec.remote().checkpoint_sync && it.snapshot_warning().is_none();
        self.live_attempt(attempt).is_some()
            && self.jobs.get(&attempt.task.job).is_some_and(is_unwarned)
            && !snapshot.any(|(key, it)| key.attempt == attempt.number && it.complete)
    }

    /// Whether any worker stores files as layers, which older ones cannot read.
    pub(crate) fn uses_layers(&self) -> bool {
        !self.indexes.layer_workers.is_empty()
    }

    /// Whether all data of `job` was deleted on request.
    pub fn is_data_deleted(&self, job: JobId) -> bool {
        u32::try_from(job.0).is_ok_and(|it| self.counters.deleted_jobs.contains(it))
    }

    /// Returns the worker that uploaded the largest of a task's checkpoint and inputs, unless that is too small to matter. Of an
    /// input from several tasks, only the last counts. A resumable task prefers its last worker, which has its directory.
    pub(crate) fn worker_with_data(&self, task: TaskId, remote: &Remote) -> Option<WorkerId> {
        if remote.resumable {
            let uploader = || self.task_blobs(task, BlobKind::Checkpoint).next()?.1.worker;
            if let Some(last) =
                self.tasks.get(&task).and_then(|it| it.last_worker).or_else(uploader)
            {
                return Some(last);
            }
        }
        let inputs =
            remote.inputs.iter().map(|it| key_range(it.job, Some(BlobKind::Artifacts), it.task));
        let checkpoint = remote
            .checkpoint_sync
            .then(|| key_range(task.job, Some(BlobKind::Checkpoint), Some(task.index)));
        let blobs =
            inputs.chain(checkpoint).filter_map(|keys| Some(self.blobs.range(keys).next_back()?.1));
        blobs.max_by_key(|it| it.tree.size).filter(|it| it.tree.size >= Bytes::from_mib(1))?.worker
    }

    /// Returns the stored artifacts or output files of another job that the `input` of a job of `user` refers to. Fails if there are none.
    pub(super) fn input_blobs(
        &self,
        input: &Input,
        user: &UserName,
        is_output: bool,
    ) -> Result<Vec<(&BlobKey, &BlobRef)>, Rejection> {
        let mut found = self.latest_blobs(input.job, input.task, BlobKind::Artifacts);
        if is_output || self.blobs_of(input.job, Some(BlobKind::Artifacts)).next().is_none() {
            found = self.latest_blobs(input.job, input.task, BlobKind::Output);
            found.retain(|(key, blob)| !key.is_output_copy() && blob.owner == *user);
        }
        if found.is_empty() { Err(Rejection::ArtifactsGone(input.job)) } else { Ok(found) }
    }
}

/// Returns the range of keys under which a job's uploads are stored. The range can be narrowed to one kind of upload, and within
/// that kind to one task.
fn key_range(job: JobId, kind: Option<BlobKind>, task: Option<u32>) -> RangeInclusive<BlobKey> {
    let [first, .., last] = BlobKind::ALL;
    let key = |any_kind, any| BlobKey {
        job,
        kind: kind.unwrap_or(any_kind),
        task: task.unwrap_or(any),
        attempt: any,
        node: any,
    };
    key(first, 0)..=key(last, u32::MAX)
}
