//! Tells an attempt's *output files* from those that it was given. Everything here blocks.
//!
//! An output file is a regular file in the attempt's [own directories](AttemptDir::own_dirs), unless it came with the job's upload or
//! inputs and has not been written, replaced or moved since. In doubt, such as without the record of the given files, a file is output.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::CStr,
    fs,
    io::{self, Write as _},
    os::fd::BorrowedFd,
    path::Path,
    time::{Duration, SystemTime},
};

use rustix::fs::{AtFlags, FileType, Stat, fstat, unlinkat};

use super::{AttemptDir, files::FILES};
use crate::system::files::create_private;
use crate::system::space::Amount;
use crate::system::tree::{self, Next};
use drigs_core::model::{BlobHash, Collect as _};

/// Name of an empty file that marks an attempt whose output files need not be kept.
pub const EXPENDABLE: &str = "expendable";
/// Name of an empty file that marks an attempt whose results could not be uploaded. It overrides [`EXPENDABLE`].
pub const KEEP: &str = "keep";
/// Name of the file with the [identity](Found::identity) of each given file.
const GIVEN: &str = "given-files";

/// An output file. Several hard links to one inode count as one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputFile {
    pub inode: u64,
    pub name: String,
    pub size: Amount,
    /// The Unix time of its last change, which a job cannot set.
    pub changed_at: Duration,
    /// Whether the job names it as an artifact or a checkpoint.
    pub is_declared: bool,
}

/// The record of an attempt's given files.
#[derive(Debug, Default)]
pub struct GivenFiles(BTreeSet<u64>);

/// A regular file during a walk.
struct Found<'a> {
    parent: BorrowedFd<'a>,
    name: &'a CStr,
    stat: &'a Stat,
    changed_at: Duration,
    /// A hash that changes with the file's path, inode, size and times.
    identity: u64,
    is_declared: bool,
}

/// Records all files in the working directory of `dir` as given. Returns the Unix time of the last change to one. Until the clock
/// of the file system is past that time, a write could go unnoticed.
pub fn record_given(dir: &Path) -> io::Result<Duration> {
    let (mut record, mut newest) = (Vec::new(), Duration::ZERO);
    walk(&dir.join(FILES), &BTreeSet::new(), &mut |file| {
        record.extend(file.identity.to_le_bytes());
        newest = newest.max(file.changed_at);
    });
    if !record.is_empty() {
        create_private(&dir.join(GIVEN))?.write_all(&record)?;
    }
    Ok(newest)
}

/// Returns the size of the unchanged given files, if the attempt has output files to keep.
pub fn unchanged_size(dir: &AttemptDir) -> Option<Amount> {
    let has = |marker| dir.path().join(marker).exists();
    if dir.own_dirs().next().is_none() || (has(EXPENDABLE) && !has(KEEP)) {
        return None;
    }
    let (mut unchanged, mut has_output) = (Amount::default(), false);
    let is_complete = classify(dir, &BTreeSet::new(), &mut |file, is_output| match is_output {
        true => has_output = true,
        false => unchanged += file.size(),
    });
    (has_output || !is_complete).then_some(unchanged)
}

/// Lists the output files. `declared` has the inodes of the files and directories that the job names.
pub fn list(dir: &AttemptDir, declared: &BTreeSet<u64>) -> Vec<OutputFile> {
    let mut files = BTreeMap::<u64, OutputFile>::new();
    classify(dir, declared, &mut |file, is_output| {
        if is_output {
            let inode = file.stat.st_ino;
            let is_declared =
                file.is_declared || files.get(&inode).is_some_and(|it| it.is_declared);
            let (name, size) = (file.name.to_string_lossy().into_owned(), file.size());
            let changed_at = file.changed_at;
            files.insert(inode, OutputFile { inode, name, size, changed_at, is_declared });
        }
    });
    files.into_values().collect()
}

/// Deletes the output files with these `inodes`. Skips those that cannot be deleted.
pub fn delete(dir: &AttemptDir, inodes: &BTreeSet<u64>) {
    classify(dir, &BTreeSet::new(), &mut |file, is_output| {
        if is_output && inodes.contains(&file.stat.st_ino) {
            file.delete();
        }
    });
}

/// Deletes the unchanged given files. Skips those that cannot be deleted.
pub fn delete_unchanged(dir: &AttemptDir) {
    classify(dir, &BTreeSet::new(), &mut |file, is_output| {
        if !is_output {
            file.delete();
        }
    });
}

impl GivenFiles {
    pub fn read(dir: &AttemptDir) -> GivenFiles {
        let record = fs::read(dir.path().join(GIVEN)).unwrap_or_default();
        GivenFiles(record.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)).into_set())
    }

    /// Whether the file at `path` in the working directory is an unchanged given one. `times` are those of its last modification
    /// and its last change.
    pub fn has(&self, path: &Path, inode: u64, size: u64, times: [SystemTime; 2]) -> bool {
        let path = path.iter().fold(0, |parent, name| hash(parent, name.as_encoded_bytes()));
        let times = times.map(|it| it.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        self.0.contains(&identity(path, inode, size, times))
    }
}

/// Calls `visit` with each file, and whether it is output. Returns whether all directories could be read.
fn classify(
    dir: &AttemptDir,
    declared: &BTreeSet<u64>,
    visit: &mut dyn FnMut(&Found<'_>, bool),
) -> bool {
    let GivenFiles(given) = GivenFiles::read(dir);
    let mut is_complete = true;
    for root in dir.own_dirs() {
        is_complete &= walk(&root, declared, &mut |it| visit(it, !given.contains(&it.identity)));
    }
    is_complete
}

/// Returns whether all directories could be read.
fn walk(root: &Path, declared: &BTreeSet<u64>, visit: &mut dyn FnMut(&Found<'_>)) -> bool {
    // For each directory's inode: the hash of its path, and whether it is declared.
    let (mut dirs, mut is_complete) = (BTreeMap::<u64, (u64, bool)>::new(), true);
    let walked = tree::walk(root, &mut |parent, name, stat| {
        let above = fstat(parent).map_or(0, |it| it.st_ino);
        let (path, is_declared) =
            dirs.get(&above).copied().unwrap_or((0, declared.contains(&above)));
        let path = hash(path, name.to_bytes());
        let is_declared = is_declared || declared.contains(&stat.st_ino);
        let kind = FileType::from_raw_mode(stat.st_mode);
        if kind.is_dir() {
            dirs.insert(stat.st_ino, (path, is_declared));
            is_complete &= stat.st_mode & 0o500 == 0o500;
        } else if kind.is_file() {
            let modified = unix_time(stat.st_mtime, stat.st_mtime_nsec);
            let changed_at = unix_time(stat.st_ctime, stat.st_ctime_nsec);
            let size = stat.st_size.unsigned_abs();
            let identity = identity(path, stat.st_ino, size, [modified, changed_at]);
            visit(&Found { parent, name, stat, changed_at, identity, is_declared });
        }
        Next::Enter
    });
    walked.is_ok() && is_complete
}

fn identity(path: u64, inode: u64, size: u64, times: [Duration; 2]) -> u64 {
    let [modified, changed] = times.map(|it| it.as_nanos());
    hash(path, [inode.into(), size.into(), modified, changed].map(u128::to_le_bytes).as_flattened())
}

fn hash(parent: u64, rest: &[u8]) -> u64 {
    let hash = BlobHash::of(&[&parent.to_le_bytes(), rest].concat());
    u64::from_le_bytes(hash.0.as_chunks().0[0])
}

fn unix_time(seconds: i64, nanos: impl TryInto<u32>) -> Duration {
    Duration::new(seconds.unsigned_abs(), nanos.try_into().unwrap_or(0))
}

impl Found<'_> {
    fn size(&self) -> Amount {
        Amount::of_file(self.stat.st_blocks.unsigned_abs())
    }

    fn delete(&self) {
        // What remains is measured again, and goes with the attempt's directory.
        let _ = unlinkat(self.parent, self.name, AtFlags::empty());
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::symlink};

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::system::clock::time_until_past;

    /// The promise: a file is deleted as unchanged only if it has the path and contents that it was given, and no other is listed as
    /// output. A write in the tick of the record went unnoticed in borgbackup/borg#3536, and so did a new time in moby/moby#2330.
    #[test]
    fn exactly_the_untouched_files_are_not_output() {
        for seed in 0..60 {
            let (rng, root) = (&mut StdRng::seed_from_u64(seed), tempfile::tempdir().unwrap());
            let dir = AttemptDir::at(root.path().to_owned());
            let path = |group: u32, name: &str| dir.files().join(format!("{group}/{name}"));
            for group in 0..6 {
                fs::create_dir_all(path(group, "")).unwrap();
                fs::write(path(group, &format!("f{group}")), "given").unwrap();
            }
            let newest = record_given(dir.path()).unwrap();
            while let Some(left) = time_until_past(newest) {
                std::thread::sleep(left);
            }
            let (mut output, mut untouched) = (BTreeSet::new(), Vec::new());
            for group in 0..6 {
                let (name, new) = (format!("f{group}"), format!("new{group}"));
                let file = path(group, &name);
                match rng.random_range(0..6) {
                    0 => {
                        let time = file.metadata().unwrap().modified().unwrap();
                        fs::write(&file, "other").unwrap();
                        File::open(&file).unwrap().set_modified(time).unwrap();
                        output.insert(name);
                    }
                    1 => {
                        fs::rename(&file, path(group, &new)).unwrap();
                        output.insert(new);
                    }
                    2 => {
                        fs::rename(path(group, ""), dir.files().join(new)).unwrap();
                        output.insert(name);
                    }
                    3 => {
                        fs::copy(&file, path(group, &new)).unwrap();
                        output.insert(new);
                        untouched.push(file);
                    }
                    _ => {
                        symlink(root.path(), path(group, "link")).unwrap();
                        assert_eq!(fs::read(&file).unwrap(), b"given");
                        untouched.push(file);
                    }
                }
            }
            let names = || list(&dir, &BTreeSet::new()).into_iter().map(|it| it.name).into_set();
            let expected = (!output.is_empty()).then_some(untouched.len() as u64);
            assert_eq!(unchanged_size(&dir).map(|it| it.inodes), expected, "seed {seed}");
            delete_unchanged(&dir);
            assert_eq!(names(), output, "seed {seed}");
            assert!(untouched.iter().all(|it| !it.exists()), "seed {seed}");
        }
    }

    #[test]
    fn a_damaged_record_only_makes_more_files_output() {
        let root = tempfile::tempdir().unwrap();
        let dir = AttemptDir::at(root.path().to_owned());
        fs::create_dir(dir.files()).unwrap();
        fs::write(dir.files().join("code"), "x").unwrap();
        record_given(dir.path()).unwrap();
        assert_eq!(unchanged_size(&dir), None);
        for damaged in [&b""[..], b"short", &[0; 8]] {
            fs::write(dir.path().join(GIVEN), damaged).unwrap();
            assert_eq!(unchanged_size(&dir), Some(Amount::default()));
        }
    }
}
