//! The in-memory index of the chunks on one disk or in one bucket. It tracks space usage and decides which chunks are garbage, and
//! does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::{Duration, Instant},
};

use super::{
    backend::{Key, Object, Pack, Place},
    pack::Slot,
};
use crate::store::backup_blobs::Namespace;
use drigs_client::api::blob::ChunkHold;
use drigs_core::model::BlobHash;

/// The result of garbage collection's mark phase: the chunks that the cluster state refers to.
#[derive(Debug, Default)]
pub struct Marks {
    pub chunks: BTreeSet<Key>,
    /// Users for whom garbage collection could not list all chunks that are in use. It must delete none of these users' chunks.
    pub uncertain: BTreeSet<Namespace>,
    /// When users were removed. Their earlier uploads get no grace period, because the next user with the name could read them.
    pub removed: BTreeMap<Namespace, Instant>,
}

#[derive(Debug, Default)]
pub struct Index {
    entries: BTreeMap<Key, Entry>,
    /// The chunks that each pack was written with.
    packs: BTreeMap<Pack, Vec<BlobHash>>,
    /// The packs that contain removed chunks.
    stale: BTreeSet<Pack>,
    /// Bytes stored or being written, by user.
    usage: BTreeMap<Namespace, u64>,
    /// For each user whose upload was recently refused for lack of space, the time of the first refusal.
    refused: BTreeMap<Namespace, Instant>,
    /// The number of garbage collections that have begun.
    collection: u32,
}

#[derive(Debug)]
struct Entry {
    size: u32,
    places: Vec<Place>,
    condition: Condition,
    /// The number of the latest garbage collection that had started when this chunk was last written or protected. That collection
    /// must not delete the chunk, because it may not have seen the upload that needs it.
    held_in: u32,
    /// When an unfinished upload last used the chunk.
    uploaded_at: Option<Instant>,
    /// Whether a later upload found this chunk already stored, and so did not send it again. Garbage collection must then give that
    /// upload time to finish, even if the job that first stored the chunk is deleted.
    is_reused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Intact,
    /// The chunk was found in the S3 bucket when this controller became the leader, and no job is known to use it. New uploads must
    /// not reuse it, because a former leader's garbage collection may still be about to delete it.
    Inherited,
    /// The chunk is corrupt or missing. The next write of it replaces it.
    Damaged,
}

/// The current time and the grace period, from which garbage collection decides whether an unfinished upload has been abandoned.
#[derive(Clone, Copy, Debug)]
pub struct Expiry {
    pub now: Instant,
    pub grace: Duration,
}

/// How long garbage collection keeps the chunks of an upload that failed partway for lack of space. Other unfinished uploads are
/// kept for hours, but these chunks occupy space that is needed now.
pub const REFUSED_GRACE: Duration = Duration::from_secs(30);
const BLOCK_SIZE: u64 = 4096;
/// Number of chunks that a scan of the index handles before it releases the index lock.
const PAGE_SIZE: usize = 512;

/// Returns the disk space that a chunk of `size` bytes is charged for: its size rounded up to whole blocks.
pub fn footprint(size: u32) -> u64 {
    u64::from(size).next_multiple_of(BLOCK_SIZE)
}

impl Index {
    pub fn count(&self) -> u64 {
        self.entries.len() as u64
    }

    pub fn used(&self) -> u64 {
        self.usage.values().sum()
    }

    pub fn used_by(&self, namespace: Namespace) -> u64 {
        self.usage.get(&namespace).copied().unwrap_or(0)
    }

    pub fn add_usage(&mut self, namespace: Namespace, bytes: u64) {
        *self.usage.entry(namespace).or_default() += bytes;
    }

    pub fn remove_usage(&mut self, namespace: Namespace, bytes: u64) {
        self.usage.entry(namespace).and_modify(|used| *used -= bytes);
    }

    pub fn size_of(&self, key: Key) -> Option<u32> {
        self.entries.get(&key).map(|entry| entry.size)
    }

    /// Returns the stored copies of a chunk, newest first.
    pub fn objects(&self, key: Key) -> Vec<Object> {
        let places = self.entries.get(&key).into_iter().flat_map(|entry| &entry.places);
        places.rev().map(|&place| Object { key, place }).collect()
    }

    /// Adds a stored copy of a chunk to the index. If `uploaded_at` is given, garbage collection keeps the chunk for a grace period
    /// from that time, so that its upload can finish.
    pub fn insert(
        &mut self,
        object: Object,
        size: u32,
        condition: Condition,
        mut uploaded_at: Option<Instant>,
    ) {
        let mut places = Vec::with_capacity(1);
        if let Some(old) = self.entries.remove(&object.key) {
            self.remove_usage(object.key.0, footprint(old.size));
            (places, uploaded_at) = (old.places, uploaded_at.or(old.uploaded_at));
        }
        if !places.contains(&object.place) {
            places.push(object.place);
            self.add_to_pack(object);
        }
        self.add_usage(object.key.0, footprint(size));
        let held_in = self.collection;
        self.entries.insert(
            object.key,
            Entry { size, places, condition, held_in, uploaded_at, is_reused: false },
        );
    }

    /// Protects a chunk from garbage collection. Returns false if there is no usable copy, so that the chunk must be written first.
    pub fn hold(&mut self, key: Key, hold: ChunkHold, now: Instant) -> bool {
        let Some(entry) = self.entries.get_mut(&key) else { return false };
        entry.held_in = self.collection;
        match hold {
            ChunkHold::Upload => (entry.uploaded_at, entry.is_reused) = (Some(now), true),
            ChunkHold::Commit => {}
            ChunkHold::Release => entry.uploaded_at = None,
        }
        match entry.condition {
            Condition::Intact => true,
            Condition::Inherited => hold == ChunkHold::Upload,
            Condition::Damaged => false,
        }
    }

    /// Marks a chunk as in use by a job's stored data. Returns false if the chunk is missing or damaged here, and so needs repair.
    pub fn mark_referenced(&mut self, key: Key) -> bool {
        let Some(entry) = self.entries.get_mut(&key) else { return false };
        entry.uploaded_at = entry.uploaded_at.filter(|_| entry.is_reused);
        if entry.condition == Condition::Inherited {
            entry.condition = Condition::Intact;
        }
        entry.condition == Condition::Intact
    }

    /// Marks a chunk as corrupt or missing. Returns false if the chunk is not in the index or was already marked.
    pub fn mark_damaged(&mut self, key: Key) -> bool {
        let Some(entry) = self.entries.get_mut(&key) else { return false };
        std::mem::replace(&mut entry.condition, Condition::Damaged) != Condition::Damaged
    }

    pub fn record_refusal(&mut self, namespace: Namespace, now: Instant) {
        self.refused.entry(namespace).or_insert(now);
    }

    /// Expires the records of uploads that were refused for lack of space. Call this after a garbage collection.
    ///
    /// Such a record makes garbage collection delete the user's unfinished uploads early. It is kept for twice `REFUSED_GRACE`, so
    /// that it also covers chunks that were still being written at the time of the refusal.
    pub fn forget_refusals(&mut self, now: Instant) {
        self.refused.retain(|_, at| now < *at + 2 * REFUSED_GRACE);
    }

    /// Marks the start of a garbage collection. That collection keeps every chunk that is written or protected from now on.
    pub fn begin_collection(&mut self) {
        self.collection = self.collection.wrapping_add(1);
    }

    /// Returns one page of chunk keys in sorted order, starting after the key `after`.
    pub fn page(&self, after: Option<Key>) -> Vec<Key> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.entries.range(range).map(|(key, _)| *key).take(PAGE_SIZE).collect()
    }

    pub fn is_garbage(&self, key: Key, marks: &Marks, Expiry { now, grace }: Expiry) -> bool {
        let was_refused = |at: Instant| {
            self.refused.get(&key.0).is_some_and(|&refused| {
                at < refused + REFUSED_GRACE && at.max(refused) + REFUSED_GRACE <= now
            })
        };
        let was_removed = |at: Instant| marks.removed.get(&key.0).is_some_and(|it| at <= *it);
        let is_unused = |entry: &Entry| {
            entry.held_in != self.collection
                && entry
                    .uploaded_at
                    .is_none_or(|at| at + grace <= now || was_refused(at) || was_removed(at))
        };
        !marks.chunks.contains(&key)
            && !marks.uncertain.contains(&key.0)
            && self.entries.get(&key).is_some_and(is_unused)
    }

    /// Removes a chunk. The packs that hold it become [stale](Self::stale_packs).
    pub fn remove(&mut self, key: Key) {
        let Some(entry) = self.entries.remove(&key) else { return };
        self.remove_usage(key.0, footprint(entry.size));
        for place in entry.places {
            if let Place::Packed(slot) = place {
                self.stale.insert((key.0, slot.pack));
            }
        }
    }

    /// Returns the packs that contain removed chunks.
    pub fn stale_packs(&self) -> Vec<Pack> {
        self.stale.iter().copied().collect()
    }

    /// Returns the chunks that still have a copy in `pack`.
    pub fn remaining(&self, pack: Pack) -> Vec<(BlobHash, Slot)> {
        let find = |hash: &BlobHash| {
            let places = &self.entries.get(&(pack.0, *hash))?.places;
            places.iter().find_map(|place| match place {
                Place::Packed(slot) if slot.pack == pack.1 => Some((*hash, *slot)),
                Place::Packed(_) | Place::Alone { .. } => None,
            })
        };
        self.packs.get(&pack).into_iter().flatten().filter_map(find).collect()
    }

    /// Records that `pack` was rewritten: drops its copies, and adds the new copies `moved`. Holds and grace periods stay as they
    /// are. Removes the chunks that then have no copy, and returns their number.
    pub fn vacate(&mut self, pack: Pack, moved: &[Object]) -> usize {
        for object in moved {
            let Some(entry) = self.entries.get_mut(&object.key) else { continue };
            if !entry.places.contains(&object.place) {
                entry.places.push(object.place);
                self.add_to_pack(*object);
            }
        }
        let mut lost = 0;
        for hash in self.packs.remove(&pack).unwrap_or_default() {
            let Some(entry) = self.entries.get_mut(&(pack.0, hash)) else { continue };
            entry.places.retain(|it| !matches!(it, Place::Packed(slot) if slot.pack == pack.1));
            if entry.places.is_empty() {
                self.remove((pack.0, hash));
                lost += 1;
            }
        }
        lost
    }

    /// Records that a pack without [remaining](Self::remaining) chunks was deleted.
    pub fn forget_pack(&mut self, pack: Pack) {
        self.packs.remove(&pack);
        self.stale.remove(&pack);
    }

    fn add_to_pack(&mut self, Object { key, place }: Object) {
        if let Place::Packed(slot) = place {
            self.packs.entry((key.0, slot.pack)).or_default().push(key.1);
        }
    }
}
