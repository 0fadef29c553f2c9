//! Follows a job's newest files from one look to the next, and learns which of them belong together. No I/O.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::agent::staging::capture::{copies::LARGE, look::Look};
use crate::agent::staging::gang::changes::{Micros, SECOND, from_nanos};
use crate::data::checkpoint_dir::listing::{Listing, Version};
use crate::data::checkpoint_dir::names::{is_log, is_temporary, is_weights, series, step};
use drigs_client::blob::{SNAPSHOT_RESULTS, writers::Access};
use drigs_core::model::Sort as _;

/// Writes with a shorter pause between them belong to one save.
pub const QUIET: Micros = 2 * SECOND;
/// A file that stays open for this long, and is no checkpoint by its name or growth, is no part of a save.
const OPEN_WAIT: Micros = 5 * SECOND;
/// Only this many files are followed.
const MAX_SLOTS: usize = 256;
/// A file that has changed in this many scans in a row *changes all the time*.
const RESTLESS_SCANS: u32 = 3;

/// It is saved to disk, for a restarted worker. Fields may be added but never changed.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Watch {
    /// Oldest first.
    pub slots: Vec<Slot>,
    /// The instant of the attempt's last snapshot, or its start.
    pub stored_at: Micros,
    /// The time of the last look, of the last scan, and of the last look that found a change.
    pub seen_at: Micros,
    scanned_at: Micros,
    changed_at: Micros,
    /// Since when signs have delayed the snapshot, and when the last was seen.
    #[serde(skip)]
    pub waits_since: Option<Micros>,
    #[serde(skip)]
    pub sign_at: Micros,
    /// The least time seen between the writes of the weights that change all the time.
    pub least_spread: Option<Micros>,
    has_mappings: bool,
    #[serde(skip)]
    seen: Option<Listing>,
}

/// A file that the job saves again and again, under one name or with a new number each time.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Slot {
    name: OsString,
    pub series: String,
    /// The times of the last two writes.
    pub written_at: Micros,
    earlier_at: Micros,
    /// The writes in this attempt that a look has shown, and those that [`level`](super::level) disregards.
    pub count: u32,
    pub disregarded: u32,
    /// The sizes after the last two writes.
    pub size: u64,
    pub earlier_size: u64,
    /// Whether the last write had the name of the one before.
    pub is_rewritten: bool,
    /// In how many scans in a row it was written anew, and the count at the last.
    streak: (u32, u32),
    pub open_since: Option<Micros>,
    /// Whether it grew like a large save at the last look.
    pub is_growing: bool,
    /// Whether a checkpoint was saved while it stayed open.
    is_overtaken: bool,
    /// Whether it was renamed, or got its attributes, after its last write.
    pub is_sealed: bool,
    /// Whether it has stayed open for so long that it is no save.
    pub stays_open: bool,
    /// Whether a look has found the last write in progress.
    pub was_open: bool,
    pub deleted_at: Option<Micros>,
    /// The series that has been written again, and that this file followed last time.
    pub leader: Option<String>,
    /// The longest time by which it has followed another file.
    pub delay: Micros,
}

impl Watch {
    pub fn new(started: Micros) -> Watch {
        Watch { stored_at: started, seen_at: started, ..Watch::default() }
    }

    /// Whether the files differ from those of the last snapshot.
    pub fn is_dirty(&self) -> bool {
        self.changed_at > self.stored_at
    }

    /// Returns the files that were written since the last snapshot, and still exist.
    pub fn fresh(&self) -> impl Iterator<Item = &Slot> + Clone {
        self.slots.iter().filter(|it| it.written_at > self.stored_at && it.deleted_at.is_none())
    }

    /// Records `look`, and returns whether anything has changed. `is_scan` is false for the looks between the regular ones.
    pub fn observe(&mut self, look: &Look, is_scan: bool) -> bool {
        let (now, seen) = (from_nanos(look.at), self.seen.take());
        if now < self.seen_at {
            // The clock was set back.
            *self = Watch::default();
        }
        let (since, is_new) = (self.seen_at, self.slots.is_empty() && seen.is_none());
        let has_changed = |(path, it): &(&PathBuf, &Version)| match &seen {
            Some(seen) => seen.get(*path) != Some(it),
            None => from_nanos(it.changed) >= since,
        };
        let (changed, old): (Vec<_>, Vec<_>) = look.listing.iter().partition(has_changed);
        let has_mappings = look.writers.values().any(|it| *it == Access::Mapped);
        let is_changed =
            !changed.is_empty() || seen.as_ref().is_some_and(|it| it.len() != look.listing.len());
        if std::mem::replace(&mut self.has_mappings, has_mappings) || has_mappings || is_changed {
            self.changed_at = now;
        }
        // The restored files show how the earlier attempts saved.
        for (path, it) in newest(look, if is_new { old } else { Vec::new() }, |it| it.modified) {
            self.write(path, it, from_nanos(it.modified).min(since), None).count = 0;
        }
        for (path, it) in newest(look, changed, |it| it.changed) {
            // The clock of a file server may differ from this machine's.
            let at = from_nanos(it.changed).min(now).max(since + 1);
            self.write(path, it, at, Some(seen.as_ref().and_then(|it| it.get(path))));
        }
        self.slots.retain_mut(|slot| {
            let Some(file) = look.listing.get(slot.path()).filter(|it| it.is_file()) else {
                (slot.open_since, slot.leader) =
                    (None, slot.leader.take().filter(|_| slot.is_checkpoint()));
                slot.deleted_at.get_or_insert(now);
                return slot.is_checkpoint();
            };
            let is_open = look.access(file).is_some();
            slot.open_since = is_open.then(|| slot.open_since.unwrap_or(now));
            (slot.was_open, slot.is_sealed) =
                (slot.was_open || is_open, !is_open && file.changed > file.modified);
            if let Some(since) = slot.open_since {
                slot.stays_open = slot.is_restless() && since + OPEN_WAIT <= now;
            }
            if is_scan {
                slot.streak =
                    (if slot.count > slot.streak.1 { slot.streak.0 + 1 } else { 0 }, slot.count);
                slot.is_growing &= is_open && slot.written_at > self.scanned_at;
            }
            is_saved(look, slot.path(), file)
        });
        let closed = self.slots.iter().filter(|it| it.open_since.is_none() && it.is_weights());
        let saved_at = closed.map(|it| it.written_at).max().unwrap_or(0);
        self.slots
            .iter_mut()
            .for_each(|it| it.is_overtaken = it.open_since.is_some_and(|at| at + QUIET < saved_at));
        self.slots.drain(..self.slots.len().saturating_sub(MAX_SLOTS));
        (self.seen_at, self.scanned_at) = (now, if is_scan { now } else { self.scanned_at });
        self.seen = seen.filter(|_| !is_changed).or_else(|| Some(look.listing.clone()));
        is_changed
    }

    /// Records a write at the time `at`. `old` is the version before it, if any, and is `None` for a restored file.
    fn write(
        &mut self,
        path: &Path,
        file: &Version,
        at: Micros,
        old: Option<Option<&Version>>,
    ) -> &mut Slot {
        let (name, earlier) = (series(&path.to_string_lossy()), old.flatten());
        let numbered = || self.slots.iter().rposition(|it| earlier.is_none() && it.series == name);
        let mut slot = match self.slots.iter().position(|it| it.path() == path).or_else(numbered) {
            Some(index) => self.slots.remove(index),
            None => {
                let (written_at, size) =
                    earlier.map_or((0, 0), |it| (from_nanos(it.modified), it.size));
                Slot { name: path.into(), series: name, written_at, size, ..Slot::default() }
            }
        };
        let is_same_name = slot.path() == path;
        slot.is_growing =
            file.size >= LARGE + if is_same_name && slot.size <= file.size { slot.size } else { 0 };
        if slot.open_since.is_none() || !is_same_name || slot.count == 0 {
            if slot.leader.take().is_none()
                && old.is_some()
                && slot.written_at > 0
                && !slot.is_restless()
            {
                self.lead(&slot, at);
            }
            (slot.earlier_at, slot.earlier_size, slot.count) =
                (slot.written_at, slot.size, slot.count + 1);
            slot.stays_open = false;
            (slot.is_rewritten, slot.open_since, slot.was_open) =
                (is_same_name && slot.written_at > 0, None, false);
        }
        (slot.name, slot.written_at, slot.size, slot.deleted_at) =
            (path.into(), at, file.size, None);
        self.slots.push(slot);
        self.slots.last_mut().expect("it was just added")
    }

    /// Begins to wait for the files that were written once since the last write of `leader`, which is written again at the time `at`.
    fn lead(&mut self, leader: &Slot, at: Micros) {
        let before = leader.written_at;
        for it in &mut self.slots {
            it.leader.take_if(|it| *it == leader.series);
            let delay = it.written_at.saturating_sub(before);
            let is_once = it.earlier_at == 0 || it.earlier_at + QUIET <= before;
            let follows = is_once && before < it.written_at + QUIET && it.written_at + QUIET <= at;
            // The best checkpoint may instead precede the save.
            let is_near = !it.is_optional() || delay < at.saturating_sub(it.written_at);
            let is_known =
                (it.count > 0 && leader.count > 0) || (it.is_weights() && leader.is_weights());
            if follows
                && is_near
                && is_known
                && !it.is_restless()
                && !it.is_temporary()
                && it.deleted_at.is_none()
            {
                (it.leader, it.delay) = (Some(leader.series.clone()), it.delay.max(delay));
            }
        }
    }
}

impl Slot {
    pub fn path(&self) -> &Path {
        self.name.as_ref()
    }

    pub fn is_weights(&self) -> bool {
        is_weights(self.path())
    }

    pub fn step(&self) -> Option<u64> {
        step(&self.name.to_string_lossy())
    }

    pub fn is_temporary(&self) -> bool {
        is_temporary(&self.name.to_string_lossy())
    }

    pub fn is_checkpoint(&self) -> bool {
        (self.is_weights() || self.step().is_some()) && !self.is_temporary()
    }

    /// Whether its name says that only some saves write it.
    pub fn is_optional(&self) -> bool {
        self.series.contains("best")
    }

    /// Whether it changes all the time, or has stayed open since its first write, as a database does.
    pub fn is_restless(&self) -> bool {
        match self.open_since {
            Some(_) => {
                self.count <= 1 && (!self.is_weights() || self.is_overtaken) && !self.is_growing
            }
            None => self.streak.0 >= RESTLESS_SCANS,
        }
    }
}

/// Returns the newest `files` that can be part of a save, oldest first.
fn newest<'a>(
    look: &Look,
    mut files: Vec<(&'a PathBuf, &'a Version)>,
    time: fn(&Version) -> i64,
) -> Vec<(&'a PathBuf, &'a Version)> {
    files.retain(|(path, it)| it.is_file() && is_saved(look, path, it));
    files.order_by_key(|it| (time(it.1), it.0.as_os_str().len()));
    files.split_off(files.len().saturating_sub(MAX_SLOTS))
}

/// Whether a file can be part of a save. A log or a mapped array is valid at any instant.
fn is_saved(look: &Look, path: &Path, file: &Version) -> bool {
    let access = look
        .access(file)
        .filter(|it| *it == Access::Appended || (*it == Access::Mapped && !is_weights(path)));
    access.is_none() && !is_log(path) && !path.starts_with(SNAPSHOT_RESULTS)
}
