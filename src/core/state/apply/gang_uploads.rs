//! Commands that record the [parts](BlobKey::part) of a gang's nodes, and the snapshots and artifacts that are made from them.

use super::blobs::MAX_UPLOADS;
use crate::level::SNAPSHOTS_LEVEL;
use crate::model::{
    AttemptId, BlobCommit, BlobKey, BlobKind, BlobRef, Bytes, Collect as _, GangCommit, NodeTree,
    UserName,
};
use crate::state::{Conflict, Rejection, State};

impl State {
    /// A part is not checked against the quota. It lasts only as long as its attempt, and what is made from it is checked.
    pub(super) fn commit_part(&mut self, commit: BlobCommit) -> Result<(), Rejection> {
        let BlobCommit { attempt, worker, epoch, kind, tree, sequence, complete, gc_epoch } =
            commit;
        let (node, job) =
            self.assigned_node(attempt, worker).ok_or(Rejection::StaleAttempt(attempt))?;
        self.worker_at_epoch(worker, epoch)?;
        self.check_gc_epoch(Some(gc_epoch))?;
        let key = BlobKey::part(kind, attempt, node).ok_or(Rejection::FilesFromWorker)?;
        let (owner, array) = (job.user.clone(), job.spec.array.is_some());
        match self.blobs.get(&key).map(|it| it.sequence) {
            Some(stored) if stored > sequence => return Ok(()),
            Some(_) => self.delete_blob(key),
            None => {}
        }
        let at = self.now();
        self.insert_blob(key, BlobRef { owner, tree, at, sequence, complete, array, worker: None });
        Ok(())
    }

    pub(super) fn commit_gang(&mut self, commit: GangCommit) -> Result<(), Rejection> {
        let GangCommit { attempt, worker, epoch, kind, trees, sequence, gc_epoch, is_final } =
            commit;
        let complete = is_final || self.counters.feature_level < SNAPSHOTS_LEVEL;
        let (_, job) =
            self.assigned_node(attempt, worker).ok_or(Rejection::StaleAttempt(attempt))?;
        self.worker_at_epoch(worker, epoch)?;
        self.check_gc_epoch(Some(gc_epoch))?;
        let key = |node| BlobKey::new(kind, attempt, node);
        let trees = trees.into_iter().map(|NodeTree { node, tree }| (key(node), tree)).into_map();
        let is_replaced = |old: &BlobKey| kind == BlobKind::Checkpoint || trees.contains_key(old);
        if trees.is_empty() || BlobKey::part(kind, attempt, 0).is_none() {
            return Err(Rejection::FilesFromWorker);
        }
        if sequence != self.gang_sequence(attempt, kind).saturating_add(1) {
            let is_repeat =
                trees.iter().all(|(key, it)| self.blobs.get(key).map(|it| it.tree) == Some(*it));
            return if is_repeat { Ok(()) } else { Err(Conflict::StaleSnapshot.into()) };
        }
        let old = self.task_blobs(attempt.task, kind).map(|it| *it.0).filter(is_replaced);
        let (old, owner, array) = (Vec::from_iter(old), job.user.clone(), job.spec.array.is_some());
        let size = trees.values().fold(Bytes(0), |sum, it| sum + it.size);
        self.check_room_for_gang(&owner, attempt, &old, (trees.len(), size))?;

        old.into_iter().for_each(|it| self.delete_blob(it));
        for (key, tree) in trees {
            let part = self.live_attempt(attempt).and_then(|it| it.parts.get(key.node as usize));
            let (worker, owner, at) = (part.map(|it| it.slice.worker), owner.clone(), self.now());
            let blob = BlobRef { owner, tree, at, sequence, complete, array, worker };
            self.insert_blob(key, blob);
        }
        self.end_lack_of_room(attempt.task, kind)
    }

    /// Deletes the parts of an attempt that has ended.
    pub(super) fn delete_parts(&mut self, attempt: AttemptId) {
        for key in Vec::from_iter(self.parts_of(attempt).map(|it| *it.0)) {
            self.delete_blob(key);
        }
    }

    /// Like [`check_storage`](Self::check_storage), for `count` trees of this total `size` that replace the `old` ones.
    fn check_room_for_gang(
        &self,
        user: &UserName,
        attempt: AttemptId,
        old: &[BlobKey],
        (count, size): (usize, Bytes),
    ) -> Result<(), Rejection> {
        let stored = self.blobs.len() - self.blob_index.log_count;
        if count > old.len() && stored + count - old.len() > MAX_UPLOADS {
            return Err(Rejection::TooManyBlobs(MAX_UPLOADS));
        }
        let Some(quota) = self.settings().quota_of(user) else { return Ok(()) };
        let own_size = |sum: Bytes, it: &BlobRef| match self.blob_index.references(user, it.tree) {
            1 => sum + it.tree.size,
            _ => sum,
        };
        let used =
            self.stored_by(user) - self.parts_of(attempt).map(|it| it.1).fold(Bytes(0), own_size);
        let freed = old.iter().filter_map(|it| self.blobs.get(it)).fold(Bytes(0), own_size);
        match size > freed && used + (size - freed) > quota {
            true => Err(Rejection::OverQuota { user: user.clone(), size, used, quota }),
            false => Ok(()),
        }
    }
}
