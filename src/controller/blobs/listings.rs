//! Caches the chunk hashes of stored trees. A tree never changes, so maintenance needs to read it only once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::walk::Root;
use drigs_core::model::BlobHash;

/// The hashes in one index chunk. Similar trees have most index chunks in common, and share their memory here.
type Batch = Arc<[BlobHash]>;

#[derive(Default)]
pub struct Listings {
    trees: BTreeMap<Root, Vec<Batch>>,
    batches: BTreeSet<Batch>,
}

impl Listings {
    /// Returns the hashes of a tree's chunks, with duplicates.
    pub fn get(&self, root: &Root) -> Option<Vec<BlobHash>> {
        Some(self.trees.get(root)?.concat())
    }

    /// Stores a tree's complete listing, in the batches of [`chunks`](super::walk::chunks).
    pub fn insert(&mut self, root: Root, batches: Vec<Vec<BlobHash>>) {
        let shared = batches.into_iter().map(|batch| {
            let batch = self.batches.get(batch.as_slice()).cloned().unwrap_or_else(|| batch.into());
            self.batches.insert(batch.clone());
            batch
        });
        self.trees.insert(root, shared.collect());
    }

    /// Forgets all trees but `roots`.
    pub fn retain(&mut self, roots: &BTreeSet<Root>) {
        self.trees.retain(|root, _| roots.contains(root));
        self.batches.retain(|batch| Arc::strong_count(batch) > 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trees_share_batches_until_the_last_is_forgotten() {
        let [a, b, common] = [b"a", b"b", b"c"].map(|text| BlobHash::of(text));
        let root = |hash| -> Root { ("ann".into(), hash) };
        let mut listings = Listings::default();
        for hash in [a, b] {
            listings.insert(root(hash), vec![vec![hash], vec![common]]);
        }
        assert_eq!(listings.batches.len(), 3);
        listings.retain(&BTreeSet::from([root(b)]));
        assert_eq!((listings.get(&root(a)), listings.get(&root(b))), (None, Some(vec![b, common])));
        assert_eq!(listings.batches.len(), 2);
    }
}
