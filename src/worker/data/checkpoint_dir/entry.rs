//! Groups the files of a checkpoint directory into checkpoints, by their names.

use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use super::formats::{self, Integrity, Open};
use super::listing::{Listing, Version};
use super::names::{self, has_extension, is_log, is_weights};
use drigs_core::model::Sort as _;

/// Name of the link or text file with which a job names the checkpoint to restore (DeepSpeed's convention).
pub const LATEST: &str = "latest";
const MAX_POINTER_BYTES: u64 = 4096;

/// A directory with a number in its name, such as `run/checkpoint-10`, or a file outside of such directories.
pub struct Entry<'a> {
    pub path: &'a Path,
    /// The entry, if it is a file, or else the files in it at any depth. Logs are left out, unless there are only those.
    pub files: Vec<(&'a Path, &'a Version)>,
    pub is_log: bool,
    /// When the last of `files` was modified, or else the directory.
    pub modified: i64,
}

/// Returns the path of the entry that has `path`.
pub fn entry_of(path: &Path) -> &Path {
    let is_numbered = |it: &&Path| it.as_os_str().as_encoded_bytes().iter().any(u8::is_ascii_digit);
    path.ancestors().filter(is_numbered).last().unwrap_or(path)
}

/// Returns the entries of `listing`, oldest first.
pub fn entries(listing: &Listing) -> Vec<Entry<'_>> {
    let is_part = |(path, it): &(&Path, &Version)| {
        it.is_file()
            || (it.is_dir() && path.to_string_lossy().contains(|c: char| c.is_ascii_digit()))
    };
    let all = Vec::from_iter(listing.iter().map(|(path, it)| (path.as_path(), it)).filter(is_part));
    let mut entries =
        Vec::from_iter(all.chunk_by(|a, b| entry_of(a.0) == entry_of(b.0)).map(Entry::new));
    // Within one tick of the clock, `step-10` is newer than `step-9`.
    entries.order_by_key(|it| (it.modified, it.path.as_os_str().len()));
    entries
}

impl<'a> Entry<'a> {
    fn new(all: &[(&'a Path, &'a Version)]) -> Entry<'a> {
        let (first, mut files) =
            (all[0], Vec::from_iter(all.iter().copied().filter(|it| it.1.is_file())));
        let paths = || files.iter().map(|it| it.0);
        let has_others = !paths().all(is_log);
        // A numbered directory with only tables may be the state of a computation.
        let is_state = first.1.is_dir() && paths().all(|it| has_extension(it, &["csv", "jsonl"]));
        let is_run = paths().any(names::is_tracker_log) && !paths().any(is_weights);
        files.retain(|it| !has_others || !is_log(it.0));
        let modified = files.iter().map(|it| it.1.modified).max().unwrap_or(first.1.modified);
        Entry {
            path: entry_of(first.0),
            files,
            is_log: is_run || !(has_others || is_state),
            modified,
        }
    }

    pub fn is_checkpoint(&self) -> bool {
        !self.is_log && !names::is_temporary(&self.path.to_string_lossy())
    }

    pub fn is_file(&self) -> bool {
        self.files.first().is_some_and(|it| it.0 == self.path)
    }

    pub fn has_weights(&self) -> bool {
        self.files.iter().any(|it| is_weights(it.0))
    }

    /// Whether this directory has only some of the file names that the checkpoint `other` has, and no others. If so, it is probably
    /// half-written.
    pub fn is_part_of(&self, other: &Entry<'_>) -> bool {
        let is_shared = |path: &Path| path.strip_prefix(self.path).is_ok_and(|it| other.has(it));
        !other.is_file()
            && self.files.len() < other.files.len()
            && self.files.iter().all(|it| is_shared(it.0))
    }

    /// Checks the entry by the rules of its format.
    pub fn integrity(&self, open: Open<'_>) -> Integrity {
        let has_end =
            || [formats::TRAINER_STATE, formats::DCP_METADATA].iter().any(|it| self.has(it));
        let is_begun = self.files.is_empty() || (self.has("config.json") && !has_end());
        match self.files.iter().map(|it| formats::check_part(it.0, open, true)).min() {
            _ if formats::is_trainers(self.path) && !self.has_weights() && is_begun => {
                Integrity::Truncated
            }
            Some(worst) if worst == Integrity::Truncated || self.is_file() => worst,
            Some(_) if has_end() => Integrity::Complete,
            Some(_) | None => Integrity::Unknown,
        }
    }

    fn has(&self, file: impl AsRef<Path>) -> bool {
        let path = self.path.join(file);
        self.files.binary_search_by(|it| it.0.cmp(&path)).is_ok()
    }
}

/// Returns the last component of the path that a link has as its `target`, or else that a short text file holds.
pub fn read_pointer(
    target: Option<PathBuf>,
    open: impl FnOnce() -> io::Result<File>,
) -> Option<String> {
    let read =
        || Some(io::read_to_string(open().ok()?.take(MAX_POINTER_BYTES)).ok()?.trim().into());
    Some(target.or_else(read)?.file_name()?.to_str()?.to_owned())
}
