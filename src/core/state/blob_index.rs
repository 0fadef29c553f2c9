//! In-memory indexes over the uploads in the blob store.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{
    BlobKey, BlobKind, BlobRef, Bytes, Dataset, JobId, Timestamp, TreeRef, UserName,
};
use crate::state::{
    Table,
    indexes::{count, toggle},
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BlobIndex {
    pub users: BTreeMap<UserName, UserTrees>,
    pub log_count: usize,
    /// Finished jobs that have uploads, earliest finish first.
    pub retained: BTreeSet<(Timestamp, JobId)>,
}

/// Indexes one user's uploads in the blob store. Uploads with identical content are counted once towards the user's total size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UserTrees {
    pub reference_counts: BTreeMap<TreeRef, u32>,
    /// Total size of the user's uploads in bytes, counting identical content once. It is 128 bits wide, so the sum cannot overflow.
    total: u128,
    /// Stored logs, least recently updated first.
    logs: BTreeSet<(Timestamp, BlobKey)>,
}

impl BlobIndex {
    pub fn build<'a>(
        blobs: &Table<BlobKey, BlobRef>,
        retained: &Table<JobId, Timestamp, Timestamp>,
        datasets: impl Iterator<Item = &'a Dataset>,
    ) -> BlobIndex {
        let retained = retained.iter().map(|(job, at)| (*at, *job)).collect();
        let mut index = BlobIndex { retained, ..BlobIndex::default() };
        blobs.iter().for_each(|(key, blob)| index.update(*key, blob, true));
        for dataset in datasets {
            dataset.tree().into_iter().for_each(|it| index.count_tree(&dataset.id.owner, it, true));
        }
        index
    }

    /// Adds an upload to the indexes, or removes it from them.
    pub fn update(&mut self, key: BlobKey, blob: &BlobRef, add: bool) {
        if key.kind == BlobKind::Log {
            let user = self.users.entry(blob.owner.clone()).or_default();
            toggle(&mut user.logs, (blob.at, key), add);
            self.log_count = if add { self.log_count + 1 } else { self.log_count - 1 };
        }
        self.count_tree(&blob.owner, blob.tree, add);
    }

    /// Adds or removes one reference to a tree, by an upload or a dataset.
    pub fn count_tree(&mut self, owner: &UserName, tree: TreeRef, add: bool) {
        let user = self.users.entry(owner.clone()).or_default();
        count(&mut user.reference_counts, tree, add);
        match user.reference_counts.get(&tree) {
            Some(1) if add => user.total += u128::from(tree.size.0),
            Some(_) => {}
            None => user.total -= u128::from(tree.size.0),
        }
        if user.reference_counts.is_empty() {
            self.users.remove(owner);
        }
    }

    /// Returns the next log to evict: the oldest of the user with the most logs, so that one user's large job array does not evict
    /// other users' logs.
    pub fn log_to_evict(&self) -> Option<BlobKey> {
        let user = self.users.values().max_by_key(|user| user.logs.len())?;
        user.logs.first().map(|(_, key)| *key)
    }

    /// Returns the number of uploads by `owner` that have exactly this content.
    pub fn references(&self, owner: &UserName, tree: TreeRef) -> u32 {
        self.users
            .get(owner)
            .and_then(|user| user.reference_counts.get(&tree))
            .copied()
            .unwrap_or(0)
    }
}

impl UserTrees {
    pub fn total(&self) -> Bytes {
        Bytes(u64::try_from(self.total).unwrap_or(u64::MAX))
    }
}
