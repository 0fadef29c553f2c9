//! Follows which files a job is writing, from scan to scan.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use crate::data::checkpoint_dir::{
    Listing, Version,
    names::{is_tracker_log, step},
};
use drigs_client::blob::writers;
use drigs_core::model::Collect as _;

/// Interval between scans. A file that is unchanged between two scans is no longer being written.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest that a snapshot waits, in *delay units*: one for each [`POLL_INTERVAL`] in which a file grew like a large save, and
/// [`QUIET_SCAN`] for any other. That is between one and ten minutes.
pub const MAX_DELAY: u32 = 300;
const QUIET_SCAN: u32 = 10;
/// A file of this size, or one that grows by this much between two scans, is *large*.
pub const LARGE: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    Running,
    Succeeded,
    /// The job obeyed a stop request before it had to be killed.
    Stopped,
    /// The job exited with an error at this time.
    Exited(SystemTime),
    /// Likewise, but after one of its processes was killed, or its disk was full.
    Failed(SystemTime),
    /// A signal ended the job at this time.
    Killed(SystemTime),
}

#[derive(Clone, Default)]
pub struct Activity {
    files: BTreeMap<PathBuf, Use>,
    /// How much the last scan counts towards [`MAX_DELAY`].
    pub delay: u32,
    /// The time since the previous scan. On a busy machine, it exceeds [`POLL_INTERVAL`].
    pub elapsed: Duration,
    /// The job's processes, or `None` if any process may be a writer.
    pub pids: Option<Vec<i32>>,
}

#[derive(Clone, Copy)]
pub struct Use {
    version: Version,
    /// Whether the file is open or mapped for writing, or was when the job was killed.
    pub is_open: bool,
    /// Whether any prefix of the file is valid, because it only grows.
    pub is_appended: bool,
    /// Whether it was closed at the previous scan, and is the same or larger now.
    pub has_full_size: bool,
    /// For how many delay units the file has been open or changing.
    busy_for: u32,
    /// For how many scans it has been open without shrinking.
    open_for: u32,
    was_closed: bool,
    /// Whether it counts as open for one more scan.
    is_closing: bool,
    /// Whether another file was written and closed while this one stayed open, or the job has ended.
    is_overtaken: bool,
}

impl Activity {
    /// Records a scan. The files that `stored` has in the same version have no writer.
    pub fn observe(&mut self, listing: &Listing, stored: &Listing, writer: Writer) {
        let (before, stored) = (std::mem::take(&mut self.files), stored.files().into_map());
        let logs = listing.entries.iter().flat_map(|it| it.logs.keys()).into_set();
        let intervals =
            (self.elapsed.div_duration_f32(POLL_INTERVAL).round() as u32).clamp(1, MAX_DELAY);
        let was_open = |path: &Path| before.get(path).is_some_and(|it| it.is_open);
        let candidates = |with_logs: bool| {
            let files = listing.files().filter(|(path, it)| {
                writer != Writer::Succeeded
                    && (stored.get(path) != Some(it) || was_open(path))
                    && (with_logs || !logs.contains(path))
            });
            files.filter_map(|(path, it)| Some((it.inode, path.file_name()?))).into_set()
        };
        let mut open = writers::open(&candidates(true), self.pids.as_deref());
        let mut others = candidates(false);
        others.retain(|it| !open.contains_key(&it.0));
        open.extend(
            writers::mapped(&others, self.pids.as_deref()).into_iter().map(|it| (it, false)),
        );
        let is_new = |path: &Path, version: &Version| {
            before.get(path).is_none_or(|it| it.version != *version)
        };
        let has_saved = listing
            .checkpoints()
            .flat_map(|it| &it.files)
            .any(|(path, it)| is_new(path, it) && !open.contains_key(&it.inode));
        self.delay = intervals * QUIET_SCAN;
        for (path, &version) in listing.files() {
            let (old, is_log) = (before.get(path), logs.contains(path));
            let same = old
                .filter(|it| it.version.inode == version.inode && it.version.size <= version.size);
            let appends = open.get(&version.inode).copied();
            let was_cut = matches!(writer, Writer::Killed(_))
                && same.is_some_and(|it| {
                    it.is_open
                        && (it.version == version
                            || it.stays_busy()
                            || (!it.was_closed && it.open_for > 1))
                });
            // A kill closes a file some time before the job's end is known.
            let is_closing = writer == Writer::Running
                && appends.is_none()
                && same.is_some_and(|it| it.open_for > 1 && it.stays_busy() && !it.is_closing);
            // `open` truncates a file before `/proc` shows the descriptor, which takes long on a busy disk.
            let is_opening =
                writer == Writer::Running && version.size == 0 && !is_log && is_new(path, &version);
            let is_open = appends.is_some() || was_cut || is_closing || is_opening;
            let has_moved_on =
                has_saved || (writer != Writer::Running && step(&path.to_string_lossy()).is_none());
            let is_saving = is_open && version.size >= LARGE + same.map_or(0, |it| it.version.size);
            let delay = intervals * if is_saving { 1 } else { QUIET_SCAN };
            let mut now = Use {
                version,
                is_open,
                is_appended: false,
                is_closing,
                has_full_size: old.is_some_and(|it| {
                    !it.is_open && (it.version == version || it.version.size < version.size)
                }),
                busy_for: if is_open || is_new(path, &version) {
                    old.map_or(0, |it| it.busy_for).saturating_add(delay)
                } else {
                    0
                },
                open_for: if is_open { same.map_or(0, |it| it.open_for) + 1 } else { 0 },
                was_closed: !is_open || old.is_some_and(|it| it.was_closed || same.is_none()),
                is_overtaken: is_open
                    && same.is_some_and(|it| it.is_overtaken || (it.is_open && has_moved_on)),
            };
            // Loggers also write from start to end without `O_APPEND`. A file that was once complete may be being rewritten.
            let is_text = is_log || path.extension().is_some_and(|it| it == "txt");
            let min_scans = if now.was_closed { MAX_DELAY / QUIET_SCAN } else { 2 };
            now.is_appended = (is_text && now.open_for >= min_scans)
                || appends == Some(true)
                || (is_open && is_tracker_log(path))
                || (writer != Writer::Running && same.is_some_and(|it| it.is_appended));
            if !is_log && !now.stays_busy() {
                self.delay = self.delay.min(delay);
            }
            self.files.insert(path.clone(), now);
        }
    }

    pub fn has(&self, path: &Path, property: fn(&Use) -> bool) -> bool {
        self.files.get(path).is_some_and(property)
    }
}

impl Use {
    /// Whether the file is no part of a save, like a database or a table of metrics. No snapshot waits for it.
    pub fn stays_busy(&self) -> bool {
        self.busy_for >= MAX_DELAY
            || (self.is_overtaken
                && !self.was_closed
                && self.open_for >= 3
                && self.version.size < LARGE)
    }

    pub fn is_unfinished(&self) -> bool {
        self.is_open && !self.is_appended
    }
}

impl Writer {
    /// Whether a kill may have interrupted the writing of a file, because the job finished no save after it.
    pub fn may_have_cut(self, file: &Version, last_save: Option<SystemTime>) -> bool {
        matches!(self, Writer::Killed(at) if file.changed + POLL_INTERVAL > at && Some(file.changed) > last_save)
    }
}
