//! Lists a checkpoint directory, and inspects its entries. Call these functions with the rights of the job's user.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind, Read as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use cap_std::fs::{MetadataExt as _, OpenOptions, OpenOptionsExt as _};

use super::formats::{self, Integrity, TRAINER_STATE};
use crate::blob::Dir;
use crate::worker::driver::checkpoints::{LATEST, MAX_NAME_BYTES, is_complete};

const MAX_FILES: usize = 100_000;
const LOG_EXTENSIONS: [&str; 6] = ["csv", "err", "jsonl", "log", "out", "wandb"];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The top-level files and directories of the checkpoint directory, oldest first.
    pub entries: Vec<Entry>,
    /// The file or directory that the job marked as its newest checkpoint, through a text file or symbolic link called `latest`.
    pub latest: Option<String>,
    /// The symbolic links in the checkpoint directory, such as `last.ckpt`, as a map from link name to target.
    pub links: BTreeMap<String, String>,
}

/// A file or directory at the top of the checkpoint directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    /// The regular files that make up this top-level item of the checkpoint directory: the item itself, or the files below it. Keys
    /// are paths relative to the checkpoint directory. Never empty.
    pub files: BTreeMap<PathBuf, Version>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    pub inode: u64,
    pub size: u64,
    pub modified: SystemTime,
}

impl Listing {
    /// Lists the checkpoint directory `dir`, skipping logs and temporary files.
    pub fn read(dir: &Dir) -> io::Result<Listing> {
        let (mut listing, mut budget) = (Listing::default(), MAX_FILES);
        let mut entries = Vec::new();
        for found in dir.entries()? {
            let Ok(name) = found?.file_name().into_string() else { continue };
            if let Ok(target) = dir.read_link_contents(&name) {
                let target = target.file_name().unwrap_or_default().to_string_lossy();
                listing.links.insert(name, target.into_owned());
            } else if name == LATEST
                && let Some(target) = read_pointer(dir)
            {
                listing.latest = Some(target.trim().to_owned());
            } else if is_complete(&name) || name == LATEST {
                let modified = dir.symlink_metadata(&name).and_then(|it| it.modified()).ok();
                match Entry::read(dir, name, &mut budget) {
                    // The job is deleting an old checkpoint.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    entry => entries.push((modified, entry?)),
                }
            }
        }
        entries.retain(|(_, entry)| !entry.files.is_empty());
        // Within one tick of the clock, `step-10` is newer than `step-9`.
        entries.sort_by_cached_key(|(modified, it)| (*modified, it.name.len(), it.name.clone()));
        listing.entries = entries.into_iter().map(|(_, entry)| entry).collect();
        listing.latest = listing.latest.or_else(|| listing.links.get(LATEST).cloned());
        Ok(listing)
    }

    /// Returns the names of the top-level files and directories in which some process has a file open for writing.
    pub fn being_written(&self) -> BTreeSet<String> {
        let mut files = BTreeMap::<_, Vec<_>>::new();
        for entry in &self.entries {
            for (path, version) in &entry.files {
                files.entry(path.file_name()).or_default().push((version.inode, &entry.name));
            }
        }
        let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let descriptors = list("/proc".into()).flat_map(|process| list(process.path().join("fd")));
        let entry_of = |link: fs::DirEntry| {
            // The link's permissions show the descriptor's access mode.
            link.metadata().ok().filter(|it| it.mode() & 0o200 != 0)?;
            // Compare names first, because a `stat` of an unrelated file can hang.
            let target = fs::read_link(link.path()).ok()?;
            let candidates = files.get(&target.file_name())?;
            let inode = fs::metadata(link.path()).ok()?.ino();
            candidates.iter().find(|it| it.0 == inode).map(|it| it.1.clone())
        };
        descriptors.filter_map(entry_of).collect()
    }
}

impl Entry {
    fn read(dir: &Dir, name: String, budget: &mut usize) -> io::Result<Entry> {
        let (mut files, mut pending) = (BTreeMap::new(), vec![PathBuf::from(&name)]);
        // A CSV file inside a numbered checkpoint is part of it, and not a training log to skip.
        let may_have_logs = !name.contains(|c: char| c.is_ascii_digit());
        while let Some(path) = pending.pop() {
            let metadata = dir.symlink_metadata(&path)?;
            *budget = budget.saturating_sub(1);
            if metadata.is_dir() {
                for child in dir.read_dir(&path)?.take(*budget + 1) {
                    pending.push(path.join(child?.file_name()));
                }
            } else if metadata.is_file()
                && !is_log(&path, may_have_logs || path == Path::new(&name))
            {
                let modified = metadata.modified()?.into_std();
                files.insert(
                    path,
                    Version { inode: metadata.ino(), size: metadata.len(), modified },
                );
            }
            if pending.len() >= *budget {
                return Err(io::Error::other(format!(
                    "the checkpoint directory has more than {MAX_FILES} files; delete old checkpoints"
                )));
            }
        }
        Ok(Entry { name, files })
    }

    /// Returns when this checkpoint file was last modified or, for a directory, the latest modification time of the files in it.
    pub fn modified(&self) -> SystemTime {
        self.files.values().map(|it| it.modified).max().unwrap_or(SystemTime::UNIX_EPOCH)
    }

    pub fn has_weights(&self) -> bool {
        self.files.keys().any(|path| formats::is_weights(path))
    }

    /// Whether this checkpoint directory has only some of the file names that the checkpoint `other` has, and no others. If so, it
    /// is probably still being written.
    pub fn is_part_of(&self, other: &Entry) -> bool {
        let is_shared =
            |path: &PathBuf| path.strip_prefix(&self.name).is_ok_and(|it| other.has(it));
        self.files.len() < other.files.len() && self.files.keys().all(is_shared)
    }

    pub fn integrity(&self, dir: &Dir) -> Integrity {
        let check = |(path, version): (&PathBuf, &Version)| {
            open(dir, path).map_or(Integrity::Unknown, |it| formats::check(path, &it, version.size))
        };
        let worst = self.files.iter().map(check).min().unwrap_or(Integrity::Truncated);
        if worst == Integrity::Truncated || self.files.contains_key(Path::new(&self.name)) {
            worst
        } else if self.has(TRAINER_STATE) {
            Integrity::Complete
        } else if self.name.starts_with("checkpoint-") && self.has("training_args.bin") {
            Integrity::Truncated
        } else {
            Integrity::Unknown
        }
    }

    fn has(&self, file: impl AsRef<Path>) -> bool {
        self.files.contains_key(&Path::new(&self.name).join(file))
    }
}

fn is_log(path: &Path, by_extension: bool) -> bool {
    let has_extension = |known: &&str| path.extension().is_some_and(|it| it == *known);
    path.to_string_lossy().contains(".tfevents.")
        || (by_extension && LOG_EXTENSIONS.iter().any(has_extension))
}

/// Returns the contents of the text file `latest`, with which a job names its newest checkpoint. Returns `None` unless it names
/// something that exists in `dir`.
pub fn read_pointer(dir: &Dir) -> Option<String> {
    let mut text = String::new();
    open(dir, Path::new(LATEST)).ok()?.take(MAX_NAME_BYTES).read_to_string(&mut text).ok()?;
    let name = text.trim();
    (!name.contains('/') && dir.exists(name)).then_some(text)
}

/// Opens a file for reading, without blocking if it is a FIFO.
pub fn open(dir: &Dir, path: &Path) -> io::Result<fs::File> {
    Ok(dir
        .open_with(path, OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK))?
        .into_std())
}
