//! Finds an attempt's *output files*: those in its [own directories](AttemptDir::own_dirs) that are not [given](super::given).
//! Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rustix::fs::{AtFlags, unlinkat};

use super::{
    AttemptDir,
    given::{Found, GivenFiles, REWRITING, Source, walk},
};
use crate::system::files::create_private;
use crate::system::space::Amount;
use crate::system::tree::Next;

/// Name of an empty file that marks an attempt of a job with `--discard-output`.
pub const EXPENDABLE: &str = "expendable";
/// Name of an empty file that marks an attempt whose results could not be uploaded. It overrides [`EXPENDABLE`].
pub const KEEP: &str = "keep";

/// Name of an empty file that marks an attempt of which the worker has deleted output files.
const INCOMPLETE: &str = "incomplete";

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

/// Whether the worker may delete the attempt's output files at any time.
pub fn is_expendable(dir: &AttemptDir) -> bool {
    let has = |marker| dir.path().join(marker).exists();
    has(EXPENDABLE) && !has(KEEP)
}

/// Whether the attempt has output files to keep. It stops at the first.
pub fn has_any(dir: &AttemptDir) -> bool {
    let mut has_output = false;
    let is_complete = is_expendable(dir)
        || classify(dir, &GivenFiles::read(dir), &BTreeSet::new(), &mut |_, is_output| {
            has_output |= is_output;
            if has_output { Next::Stop } else { Next::Enter }
        });
    has_output || !is_complete
}

/// Returns the size of the unchanged given files, if the attempt has output files to keep.
pub fn unchanged_size(dir: &AttemptDir) -> Option<Amount> {
    if dir.own_dirs().next().is_none() || is_expendable(dir) {
        return None;
    }
    let (mut unchanged, mut has_output) = (Amount::default(), false);
    let is_complete =
        classify(dir, &GivenFiles::read(dir), &BTreeSet::new(), &mut |file, is_output| {
            match is_output {
                true => has_output = true,
                false => unchanged += size(file),
            }
            Next::Enter
        });
    (has_output || !is_complete).then_some(unchanged)
}

/// Lists the output files. `declared` has the inodes of the files and directories that the job names.
pub fn list(dir: &AttemptDir, declared: &BTreeSet<u64>) -> Vec<OutputFile> {
    let mut files = BTreeMap::<u64, OutputFile>::new();
    classify(dir, &GivenFiles::read(dir), declared, &mut |file, is_output| {
        if is_output {
            let inode = file.stat.st_ino;
            let is_declared = file.is_marked || files.get(&inode).is_some_and(|it| it.is_declared);
            let (name, size) = (file.name.to_string_lossy().into_owned(), size(file));
            let changed_at = file.changed_at();
            files.insert(inode, OutputFile { inode, name, size, changed_at, is_declared });
        }
        Next::Enter
    });
    files.into_values().collect()
}

/// Deletes the output files with these `inodes`. Skips those that cannot be deleted.
pub fn delete(dir: &AttemptDir, inodes: &BTreeSet<u64>) {
    // A full disk may accept the marker only afterwards.
    let mark = || create_private(&dir.path().join(INCOMPLETE));
    let marked = mark();
    delete_where(dir, &GivenFiles::read(dir), &|file, is_output| {
        is_output && inodes.contains(&file.stat.st_ino)
    });
    let _ = marked.or_else(|_| mark());
}

/// Whether the worker has deleted some output files, so that the rest is a state that the job never had.
pub fn is_incomplete(dir: &AttemptDir) -> bool {
    dir.path().join(INCOMPLETE).exists()
}

/// Deletes the unchanged given files. Skips those that cannot be deleted, and all if that cannot be recorded.
pub fn delete_unchanged(dir: &AttemptDir) {
    let (turn, mut given) = (REWRITING.lock(), GivenFiles::read(dir));
    let begun = given.begin_stripping(dir);
    drop(turn);
    if begun.is_ok() {
        delete_where(dir, &given, &|_, is_output| !is_output);
    }
}

fn delete_where(
    dir: &AttemptDir,
    given: &GivenFiles,
    is_chosen: &dyn Fn(&Found<'_>, bool) -> bool,
) {
    classify(dir, given, &BTreeSet::new(), &mut |file, is_output| {
        if is_chosen(file, is_output) {
            // What remains is measured again, and goes with the attempt's directory.
            let _ = unlinkat(file.parent, file.name, AtFlags::empty());
        }
        Next::Enter
    });
}

/// Calls `visit` with each regular file, and whether it is output. Returns whether all directories could be read.
fn classify(
    dir: &AttemptDir,
    given: &GivenFiles,
    declared: &BTreeSet<u64>,
    visit: &mut dyn FnMut(&Found<'_>, bool) -> Next,
) -> bool {
    let mut is_complete = true;
    for root in dir.own_dirs() {
        let is_all_output = root != dir.files();
        is_complete &= walk(&root, declared, &mut |it| match it.kind.is_file() {
            true => visit(it, is_all_output || given.source(it) != Source::Given),
            false => Next::Enter,
        });
    }
    is_complete
}

fn size(file: &Found<'_>) -> Amount {
    Amount::of_file(file.stat.st_blocks.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        os::unix::fs::symlink,
    };

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::{super::given, *};
    use crate::system::clock::time_until_past;
    use drigs_core::model::Collect as _;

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
            let newest = given::record(dir.path()).unwrap();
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
            let top = drigs_client::blob::open_dir(&dir.files()).unwrap();
            let deleted = GivenFiles::read(&dir).deleted(&top);
            assert!(deleted.iter().all(|it| !dir.files().join(it).exists()), "seed {seed}");
            delete_unchanged(&dir);
            assert_eq!(GivenFiles::read(&dir).deleted(&top), deleted, "seed {seed}");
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
        given::record(dir.path()).unwrap();
        assert_eq!(unchanged_size(&dir), None);
        for damaged in [&b""[..], b"short", &[0; 64]] {
            fs::write(dir.path().join("given-files"), damaged).unwrap();
            assert_eq!(unchanged_size(&dir), Some(Amount::default()));
        }
    }
}
