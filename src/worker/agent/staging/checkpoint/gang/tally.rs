//! Describes what a node has saved, as the [`Series`] of its status. Call these functions as the job's user.

use std::{
    collections::BTreeMap,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use super::super::{
    busy::{Activity, LARGE, Use},
    changes::{KEPT, Micros, hash, micros, path_id},
    given::Origins,
    verdict::{Class, MAX_SERIES, Series, SeriesId},
};
use super::journal::Recorded;
use crate::data::checkpoint_dir::names::{has_extension, is_weights};
use crate::data::checkpoint_dir::{Entry, Listing, Role, Version, open};
use drigs_client::blob::{Dir, snapshot_path};
use drigs_core::model::{Collect as _, Sort as _};

const MAX_STEPS: usize = 32;
/// How much of a file's end is compared to tell appending from rewriting.
const TAIL_BYTES: u64 = 256;

/// The files that the node has written, by inode, so that a renaming does not count as a write.
#[derive(Clone, Default)]
pub struct Tally {
    files: BTreeMap<(u64, u64), Seen>,
    scanned_at: Option<Micros>,
}

/// One directory of the node, as it is now.
pub struct Survey<'a> {
    pub dir: &'a Dir,
    /// The directory's path in a snapshot.
    pub prefix: &'a Path,
    /// Without foreign files.
    pub listing: &'a Listing,
    pub origins: &'a Origins,
    pub recorded: &'a Recorded,
    pub activity: &'a Activity,
    /// The files that the node would contribute.
    pub chosen: Option<&'a Listing>,
}

#[derive(Clone, Copy)]
struct Seen {
    size: u64,
    modified: Micros,
    written_at: Micros,
    /// A hash of the file's end, if that is the end of a line.
    tail: Option<u64>,
    /// Whether the last change only added lines.
    is_appended: bool,
}

impl Tally {
    /// Returns the node's newest series. `now` must be later than the listings.
    pub fn update(&mut self, surveys: &[Survey<'_>], now: Micros) -> BTreeMap<SeriesId, Series> {
        let (before, mut all) =
            (std::mem::take(&mut self.files), BTreeMap::<SeriesId, Series>::new());
        for survey in surveys {
            let chosen = survey.chosen.into_iter().flat_map(Listing::files).into_map();
            for entry in &survey.listing.entries {
                let (id, is_temporary) = (
                    series_id(&snapshot_path(survey.prefix, entry.name.as_ref())),
                    entry.role == Role::Temporary,
                );
                let series = all.entry(id).or_insert(Series {
                    class: Class::Log,
                    is_temporary,
                    ..Series::default()
                });
                let mut finished = None;
                for (path, version) in &entry.files {
                    let seen = self.observe(survey, path, version, &before, now);
                    let class = classify(survey, entry, path, seen);
                    if class == Class::Log {
                        continue;
                    }
                    let is_chosen = chosen.get(path).is_some_and(|it| is_same(it, version));
                    let writes = survey.recorded.writes(path);
                    if writes.count > series.writes {
                        (series.writes, series.period) = (writes.count, writes.period);
                    }
                    series.is_undercounted |= writes.is_undercounted;
                    series.class = series.class.min(class);
                    series.written_at =
                        series.written_at.max(seen.map_or(KEPT, |it| it.written_at));
                    series.is_unfinished |= seen.is_some() && !is_chosen;
                    let numbers = [path_id(path), version.size, micros(version.modified)];
                    series.digest ^= hash(numbers.map(u64::to_le_bytes).as_flattened());
                    finished = Some(finished.unwrap_or(true) && is_chosen);
                }
                series.steps.extend(entry.step().filter(|_| finished == Some(true)));
                if series.steps.len() > MAX_STEPS {
                    series.steps.pop_first();
                }
            }
        }
        self.scanned_at = Some(now);
        let mut all = Vec::from_iter(all);
        all.order_by_key(|(_, it)| (it.class, std::cmp::Reverse(it.written_at)));
        all.into_iter().take(MAX_SERIES).into_map()
    }

    /// Records a file. Returns `None` if it is kept.
    fn observe(
        &mut self,
        survey: &Survey<'_>,
        path: &PathBuf,
        version: &Version,
        before: &BTreeMap<(u64, u64), Seen>,
        now: Micros,
    ) -> Option<Seen> {
        let changed_at = survey.origins.times.get(path).copied().filter(|it| *it != KEPT)?;
        let (key, size, modified) =
            ((version.device, version.inode), version.size, micros(version.modified));
        let seen = match before.get(&key) {
            Some(old) if (old.size, old.modified) == (size, modified) => *old,
            old => Seen {
                size,
                modified,
                // The clock of a file server may differ from this machine's.
                written_at: changed_at.max(self.scanned_at.unwrap_or(0)).min(now),
                tail: tail(survey.dir, path, size),
                is_appended: old.is_some_and(|old| {
                    old.size < size
                        && old.tail.is_some()
                        && old.tail == tail(survey.dir, path, old.size)
                }),
            },
        };
        self.files.insert(key, seen);
        Some(seen)
    }
}

/// Returns the series of the entry `name`, which is a path in a snapshot.
pub fn series_id(name: &Path) -> SeriesId {
    let bytes = name.as_os_str().as_encoded_bytes().iter();
    let mut shape = Vec::from_iter(bytes.map(|it| if it.is_ascii_digit() { b'0' } else { *it }));
    shape.dedup_by(|a, b| (*a, *b) == (b'0', b'0'));
    hash(&shape)
}

fn classify(survey: &Survey<'_>, entry: &Entry, path: &Path, seen: Option<Seen>) -> Class {
    let has = |property| survey.activity.has(path, property);
    // Weights that are rewritten without a pause are still a save.
    let is_busy = has(Use::stays_busy) && (has(|it| it.is_open) || !is_weights(path));
    let is_text = has_extension(path, &["json", "txt", "yaml"]) && entry.size() < LARGE;
    if is_busy || has(|it| it.is_appended) || seen.is_some_and(|it| it.is_appended) {
        Class::Log
    } else if entry.role == Role::Side
        || (is_text && !entry.name.contains(|c: char| c.is_ascii_digit()))
    {
        Class::Settings
    } else if survey.prefix.as_os_str().is_empty() {
        Class::Checkpoint
    } else {
        Class::Artifact
    }
}

fn is_same(a: &Version, b: &Version) -> bool {
    (a.inode, a.size, a.modified) == (b.inode, b.size, b.modified)
}

/// Hashes the bytes before `end`, if they are text that ends with a line.
fn tail(dir: &Dir, path: &Path, end: u64) -> Option<u64> {
    let mut bytes = vec![0; end.min(TAIL_BYTES) as usize];
    open(dir, path).ok()?.read_exact_at(&mut bytes, end.saturating_sub(TAIL_BYTES)).ok()?;
    (bytes.ends_with(b"\n") && !bytes.contains(&0)).then(|| hash(&bytes))
}
