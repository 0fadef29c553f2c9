//! Makes room in the data directory, for downloads, new attempts, a low disk and the limits of caches.
//!
//! Every deletion follows [`order::choose`]. Any thread can call these functions. They block.

#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod order;
mod stores;

use std::io;

use self::order::{Cost, Item, Need, Stores};
pub(crate) use self::stores::CHUNKS;
use super::attempt_dir::{DataDir, is_full};
use super::cache::{self, Kind, Limits};
use crate::system::space::Resource;

/// The first amount to free when it is unknown how much is missing.
pub(crate) const MARGIN: u64 = 1 << 20;

/// Frees at least `missing` bytes for a new attempt, and `margin` more if possible. Returns whether it deleted anything.
pub fn for_attempt(dir: &impl Stores, missing: u64, margin: u64) -> bool {
    let wanted = missing.saturating_add(margin);
    make(dir, Resource::Bytes, Need { least: missing.max(1), wanted, up_to: Cost::JobOutput })
}

/// Runs `write`, which writes a new attempt to the data directory. While it fails for lack of space, makes room and runs it again.
pub(crate) fn retry<T>(dir: &DataDir, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut margin = MARGIN;
    loop {
        match write() {
            Err(error) if is_full(&error) && for_attempt(dir, 0, margin) => {}
            result => return result,
        }
        margin = margin.saturating_mul(2);
    }
}

/// Frees some space on a disk that has refused a write. Returns whether it deleted anything.
pub(crate) fn for_full_disk(dir: &DataDir) -> bool {
    make(dir, Resource::Bytes, Need { least: 1, wanted: MARGIN, up_to: Cost::JobOutput })
}

/// Frees the disk's [shortfall](crate::system::space::Space::shortfall).
pub fn for_low_disk(dir: &impl Stores) {
    for resource in [Resource::Bytes, Resource::Inodes] {
        let measure = || {
            let space = dir.space();
            (resource.of(space.minimum.less(space.free)), resource.of(space.shortfall()))
        };
        // Caches go even if that is not enough, because running jobs can use every byte.
        make(dir, resource, Need { least: 0, wanted: measure().1, up_to: Cost::WantedCache });
        let (lacking, wanted) = measure();
        let least = if lacking == 0 { wanted } else { lacking };
        make(dir, resource, Need { least, wanted, up_to: Cost::JobOutput });
    }
}

/// Shrinks the caches to their `limits`, as far as no job needs them, and then frees the disk's shortfall.
pub(crate) fn trim(dir: &DataDir, limits: Limits) {
    let idle = |entry| stores::cache(entry, Resource::Bytes, Cost::IdleCache);
    let mut groups = std::collections::BTreeMap::<_, Vec<_>>::new();
    for entry in [Kind::Users, Kind::InTmp].into_iter().flat_map(|it| cache::list(dir, it)) {
        let base = super::compile_caches::base_of(&entry);
        if let (None, Ok(boot_id)) = (&base, crate::system::clock::boot_id()) {
            super::downloads::tidy(&entry, &boot_id);
        }
        // The slots of a user's compilers share one limit.
        groups
            .entry((base.is_some(), base.as_ref().unwrap_or(&entry).path().to_owned()))
            .or_default()
            .extend(idle(entry));
    }
    for items in groups.into_values() {
        let total: u64 = items.iter().map(|it| it.size).sum();
        shrink(dir, items, total.saturating_sub(limits.each_user.0));
    }
    for (kind, limit) in [(Kind::Datasets, limits.all_datasets), (Kind::Images, limits.all_images)]
    {
        let mut entries = cache::list(dir, kind);
        entries.retain(|it| !(it.is_obsolete() && it.evict()));
        let total: u64 = entries.iter().filter(|it| !it.is_obsolete()).map(|it| it.size()).sum();
        shrink(dir, entries.into_iter().filter_map(idle).collect(), total.saturating_sub(limit.0));
    }
    for_low_disk(dir);
}

/// Shrinks the cache of chunks to `limit` bytes, and returns its remaining size.
pub(crate) fn trim_chunks(dir: &DataDir, limit: u64) -> u64 {
    let chunks = stores::chunks(dir, Resource::Bytes);
    let total: u64 = chunks.iter().map(|it| it.size).sum();
    total - shrink(dir, chunks, total.saturating_sub(limit))
}

/// Deletes `excess` bytes of a cache. Returns the amount freed.
pub fn shrink<S: Stores>(dir: &S, items: Vec<Item<S::Key>>, excess: u64) -> u64 {
    let need = Need { least: 0, wanted: excess, up_to: Cost::IdleCache };
    let chosen = order::choose(items, need);
    chosen.iter().filter(|it| dir.delete(it)).map(|it| it.size).sum()
}

/// Returns whether it deleted anything.
fn make(dir: &impl Stores, resource: Resource, need: Need) -> bool {
    if need.wanted == 0 {
        return false;
    }
    let free = || resource.of(dir.space().free);
    let before = free();
    let chosen = order::choose(dir.list(resource, need.up_to), need);
    // Another thread, or a job that has ended, may have freed the space meanwhile.
    let is_needed = |_: &&Item<_>| free() < before.saturating_add(need.goal());
    chosen.iter().take_while(is_needed).filter(|it| dir.delete(it)).count() > 0
}

#[cfg(test)]
mod tests;
