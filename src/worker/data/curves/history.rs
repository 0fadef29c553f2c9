//! Records where each attempt's [section](super) of a log ends. The record is restored together with the logs.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions, Permissions},
    io::{self, Read as _, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::source::Source;
use crate::data::{attempt_dir::AttemptDir, results};
use drigs_core::model::Collect as _;

/// The name of the record. It lies beside the results file.
pub const FILE: &str = "log-history.json";
/// Name of the file with the [`Marks`] of the uploaded files that may be logs, for a log that is named later.
pub const GIVEN_FILE: &str = "given-logs.json";
/// Name of the file with the last values of the attempt that this one continues.
pub const VALUES_FILE: &str = "earlier-results.json";
/// The position of what a log had before the job, such as uploaded lines. Its values are not the job's.
pub const GIVEN: usize = usize::MAX - 1;
const MAX_LIKELY_LOGS: usize = 200;
const MAX_FILE_BYTES: u64 = 8 << 20;
/// Number of bytes at each end of a marked part that are compared.
const COMPARED_BYTES: u64 = 4096;

/// The end of a part with which a log starts. A log that no longer starts with that part was rewritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub offset: u64,
    hash: u64,
}

/// The logs that an attempt found at its start, by name.
pub type Marks = BTreeMap<String, Mark>;

/// What each earlier attempt added to the logs, oldest first. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(Vec<Marks>);

impl Mark {
    pub fn at(source: &dyn Source, offset: u64) -> io::Result<Mark> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&source.range(0, offset.min(COMPARED_BYTES))?);
        hasher.update(&source.range(offset.saturating_sub(COMPARED_BYTES), offset)?);
        Ok(Mark { offset, hash: u64::from_le_bytes(hasher.finalize().as_bytes().as_chunks().0[0]) })
    }

    pub fn at_end(source: &dyn Source) -> io::Result<Mark> {
        Mark::at(source, source.size()?)
    }

    pub fn holds(self, source: &dyn Source) -> io::Result<bool> {
        Ok(Mark::at(source, self.offset)? == self)
    }
}

impl History {
    /// Reads the attempt's record. Output files and a snapshot can each have brought one, and the longer is the later.
    /// Without a record, all that was restored counts as one section.
    pub fn read(dir: &AttemptDir) -> History {
        let read = |is_in_subdirectory| {
            let path = results::path(dir, is_in_subdirectory).with_file_name(FILE);
            let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
            let file = OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
            serde_json::from_reader(io::BufReader::new(file.take(MAX_FILE_BYTES))).ok()
        };
        let all = [false, true].into_iter().filter_map(read);
        all.max_by_key(|it: &History| it.0.len()).unwrap_or_default()
    }

    /// Writes the record beside `results_file`, where the job's user must be able to read it.
    pub fn write(&self, results_file: &Path) -> io::Result<()> {
        let path = results_file.with_file_name(FILE);
        let _ = fs::remove_file(&path);
        let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(self.encode().as_bytes())
    }

    /// Returns nothing for an empty record.
    pub fn encode(&self) -> String {
        let json = serde_json::to_string(self).ok();
        json.filter(|_| !self.0.is_empty()).unwrap_or_default()
    }

    /// Adds the logs that the attempt before this one has changed. Returns whether there are any.
    pub fn add(&mut self, mut found: Marks) -> bool {
        found.retain(|name, mark| self.marks(name).last().is_none_or(|(_, last)| last != mark));
        let has_changed = !found.is_empty();
        self.0.extend(has_changed.then_some(found));
        has_changed
    }

    /// Returns the ends of a log's earlier sections, each with the position of its attempt, after that of its [`GIVEN`] part.
    pub fn of(&self, name: &str) -> Vec<(usize, Mark)> {
        let given = self.marks(&given_name(name)).pop().map(|(_, mark)| (GIVEN, mark));
        given.into_iter().chain(self.marks(name)).collect()
    }

    fn marks(&self, name: &str) -> Vec<(usize, Mark)> {
        self.0.iter().enumerate().filter_map(|(at, marks)| Some((at, *marks.get(name)?))).collect()
    }
}

/// Returns the name under which the end of a log's [`GIVEN`] part is recorded. No path has it.
pub fn given_name(name: &str) -> String {
    format!("\0{name}")
}

/// Returns the ends of the first of `paths` that may later be named as a log.
pub fn mark_likely_logs<'a>(
    paths: impl Iterator<Item = &'a Path>,
    open: &dyn Fn(&Path) -> io::Result<fs::File>,
) -> Marks {
    const EXTENSIONS: [&str; 8] = ["csv", "tsv", "json", "jsonl", "ndjson", "log", "txt", "out"];
    let is_likely =
        |path: &&Path| path.extension().is_none_or(|own| EXTENSIONS.iter().any(|it| own == *it));
    let mut likely = Vec::from_iter(paths.filter(is_likely));
    likely.sort_by_key(|it| it.extension().is_none());
    let mark =
        |path: &Path| Some((path.to_str()?.to_owned(), Mark::at_end(&open(path).ok()?).ok()?));
    likely.into_iter().take(MAX_LIKELY_LOGS).filter_map(mark).into_map()
}
