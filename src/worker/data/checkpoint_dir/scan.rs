//! Lists a checkpoint directory, and inspects its entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs,
    io::{self, ErrorKind, Read as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use cap_std::fs::{MetadataExt as _, OpenOptions, OpenOptionsExt as _};

use super::formats::{self, ACCELERATE_STATE, DCP_METADATA, Integrity, TRAINER_STATE};
use super::names::{self, has_extension, is_log, is_weights};
use crate::data::own_names;
use drigs_client::blob::{Dir, Stamp};
use drigs_core::model::{Collect as _, Sort as _};

/// Name of the link or text file with which a job names the checkpoint to restore (DeepSpeed's convention).
pub const LATEST: &str = "latest";
const MAX_POINTER_BYTES: u64 = 4096;
const MAX_FILES: usize = 100_000;

/// Everything in a checkpoint directory but FIFOs, sockets and devices. Paths are relative to the directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// Oldest first.
    pub entries: Vec<Entry>,
    pub directories: BTreeMap<PathBuf, Version>,
    /// The symbolic links, with their targets.
    pub links: BTreeMap<PathBuf, PathBuf>,
    /// The links and text files at the top, such as `latest`, that name an entry, with that entry's name.
    pub pointers: BTreeMap<String, String>,
    /// The paths that the job's user may not read.
    pub unreadable: BTreeSet<PathBuf>,
}

/// A directory with a number in its name, such as `run/checkpoint-10`, or a file outside of such directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's path. Bytes that are not UTF-8 appear as U+FFFD.
    pub name: String,
    pub role: Role,
    /// The entry, if it is a file, or else the files in it at any depth. Log files are in `logs` instead.
    pub files: BTreeMap<PathBuf, Version>,
    pub logs: BTreeMap<PathBuf, Version>,
    /// When the last of `files` was modified; without any, the last log or the directory.
    pub modified: SystemTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A checkpoint or a part of one.
    Checkpoint,
    /// A file beside the checkpoints, such as settings or a status.
    Side,
    Log,
    /// See [`names::is_temporary`].
    Temporary,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub device: u64,
    pub inode: u64,
    pub size: u64,
    pub mode: u32,
    pub modified: SystemTime,
    /// The earlier of the times of creation and modification.
    pub created: SystemTime,
    /// See [`Stamp::changed`].
    pub changed: SystemTime,
}

impl Listing {
    pub fn read(dir: &Dir) -> io::Result<Listing> {
        let names = dir.entries()?.take(MAX_FILES + 1).map(|it| Ok(it?.file_name().into()));
        let mut listing = Listing::read_below(dir, names.collect::<io::Result<_>>()?)?;
        let has_steps = listing.checkpoints().any(|it| it.step().is_some());
        let has_weights = listing.checkpoints().any(Entry::has_weights);
        for entry in &mut listing.entries {
            let is_text = has_extension(Path::new(&entry.name), &["json", "txt", "yaml"]);
            if entry.role == Role::Checkpoint
                && entry.is_file()
                && !entry.name.contains(|c: char| c.is_ascii_digit())
                && !entry.has_weights()
                && !entry.name.ends_with(DCP_METADATA)
                && (has_steps || (has_weights && is_text))
            {
                entry.role = Role::Side;
            }
        }
        let sides = listing.entries.iter().filter(|it| it.role == Role::Side);
        let paths = sides.map(|it| Path::new(&it.name)).chain(listing.links.keys().map(|it| &**it));
        let pointers = paths.filter(|it| it.iter().count() == 1).filter_map(|path| {
            let target = read_pointer(dir, path)?;
            let is_entry = listing.entries.iter().any(|it| it.name == target);
            is_entry.then(|| (path.to_string_lossy().into_owned(), target))
        });
        listing.pointers = pointers.into_map();
        Ok(listing)
    }

    /// Lists the paths in `pending` and everything below them. Does not look for `pointers` or side files.
    pub fn read_below(dir: &Dir, mut pending: Vec<PathBuf>) -> io::Result<Listing> {
        let is_own = |name: &OsStr| own_names::is_temporary(name) || own_names::is_set_apart(name);
        pending.retain(|it| !it.iter().next().is_some_and(is_own));
        let (mut listing, mut count) = (Listing::default(), 0);
        let mut entries = BTreeMap::<PathBuf, BTreeMap<PathBuf, Version>>::new();
        while let Some(path) = pending.pop() {
            count += 1;
            if count + pending.len() > MAX_FILES {
                return Err(io::Error::other(format!(
                    "there are more than {MAX_FILES} files; delete old ones, or put small ones into an archive"
                )));
            }
            let is_numbered =
                |it: &&Path| it.as_os_str().as_encoded_bytes().iter().any(u8::is_ascii_digit);
            let numbered = path.ancestors().filter(is_numbered).last();
            let mut visit = || -> io::Result<()> {
                let metadata = dir.symlink_metadata(&path)?;
                if metadata.is_dir() {
                    for child in dir.read_dir(&path)?.take(MAX_FILES) {
                        pending.push(path.join(child?.file_name()));
                    }
                    listing.directories.insert(path.clone(), Version::of(&metadata)?);
                    if let Some(name) = numbered {
                        entries.entry(name.to_owned()).or_default();
                    }
                } else if metadata.is_symlink() {
                    listing.links.insert(path.clone(), dir.read_link_contents(&path)?);
                } else if metadata.is_file() {
                    let files = entries.entry(numbered.unwrap_or(&path).to_owned()).or_default();
                    files.insert(path.clone(), Version::of(&metadata)?);
                }
                Ok(())
            };
            match visit() {
                // The job is deleting an old checkpoint.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    _ = listing.unreadable.insert(path)
                }
                Err(error) => {
                    return Err(io::Error::new(
                        error.kind(),
                        format!("{}: {error}", path.display()),
                    ));
                }
                Ok(()) => {}
            }
        }
        for (path, files) in entries {
            listing.entries.push(Entry::new(&path, files, listing.directories.get(&path)));
        }
        // Within one tick of the clock, `step-10` is newer than `step-9`.
        listing.entries.order_by_key(|it| (it.modified, it.name.len(), it.name.clone()));
        Ok(listing)
    }

    /// Returns the entries with [`Role::Checkpoint`], oldest first.
    pub fn checkpoints(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().filter(|it| it.role == Role::Checkpoint)
    }

    /// Removes the named entries, with the directories and links in them.
    pub fn remove(&mut self, names: &BTreeSet<String>) {
        let is_kept =
            |path: &Path| !path.ancestors().any(|it| names.contains(&*it.to_string_lossy()));
        self.entries.retain(|it| !names.contains(&it.name));
        self.directories.retain(|path, _| is_kept(path));
        self.links.retain(|path, _| is_kept(path));
    }

    /// Removes single files, and the entries that then have none.
    pub fn remove_files(&mut self, paths: &BTreeSet<PathBuf>) {
        self.entries.retain_mut(|entry| {
            let count = entry.all_files().count();
            entry.files.retain(|path, _| !paths.contains(path));
            entry.logs.retain(|path, _| !paths.contains(path));
            if entry.all_files().count() < count {
                entry.modified =
                    entry.files.values().map(|it| it.modified).max().unwrap_or(entry.modified);
            }
            count == 0 || entry.all_files().next().is_some()
        });
        self.entries.order_by_key(|it| it.modified);
    }

    pub fn files(&self) -> impl Iterator<Item = (&PathBuf, &Version)> {
        self.entries.iter().flat_map(Entry::all_files)
    }
}

impl Entry {
    /// `directory` is the entry itself, unless that is a file.
    fn new(path: &Path, all: BTreeMap<PathBuf, Version>, directory: Option<&Version>) -> Entry {
        let name = path.to_string_lossy().into_owned();
        let paths = || all.keys().map(PathBuf::as_path);
        // A numbered directory with only tables may be the state of a computation.
        let is_all_logs = !all.is_empty()
            && paths().all(is_log)
            && (directory.is_none() || !paths().all(|it| has_extension(it, &["csv", "jsonl"])));
        let is_run = paths().any(names::is_tracker_log) && !paths().any(is_weights);
        let role = match (is_all_logs || is_run, names::is_temporary(&name)) {
            (true, _) => Role::Log,
            (false, true) => Role::Temporary,
            (false, false) => Role::Checkpoint,
        };
        let has_others = !paths().all(is_log);
        let (logs, files): (BTreeMap<_, _>, BTreeMap<_, _>) = all
            .into_iter()
            .partition(|(path, _)| role == Role::Log || (has_others && is_log(path)));
        let last = |files: &BTreeMap<PathBuf, Version>| files.values().map(|it| it.modified).max();
        let modified = last(&files).or(last(&logs)).or(directory.map(|it| it.modified));
        Entry { name, role, files, logs, modified: modified.unwrap_or(SystemTime::UNIX_EPOCH) }
    }

    pub fn all_files(&self) -> impl Iterator<Item = (&PathBuf, &Version)> {
        self.files.iter().chain(&self.logs)
    }

    pub fn step(&self) -> Option<u64> {
        names::step(&self.name)
    }

    pub fn size(&self) -> u64 {
        self.files.values().chain(self.logs.values()).map(|it| it.size).sum()
    }

    pub fn is_file(&self) -> bool {
        self.files.keys().next().is_some_and(|it| it.to_string_lossy() == self.name)
    }

    pub fn has_weights(&self) -> bool {
        self.files.keys().any(|path| is_weights(path))
    }

    /// Whether this directory has only some of the file names that the checkpoint `other` has, and no others. If so, it is probably
    /// half-written.
    pub fn is_part_of(&self, other: &Entry) -> bool {
        let is_shared =
            |path: &PathBuf| path.strip_prefix(&self.name).is_ok_and(|it| other.has(it));
        !other.is_file() && self.files.len() < other.files.len() && self.files.keys().all(is_shared)
    }

    /// Checks the entry by the rules of its format. `is_first_node` says that the files which only rank 0 writes must be present.
    pub fn integrity(&self, dir: &Dir, is_first_node: bool) -> Integrity {
        let check = |(path, version): (&PathBuf, &Version)| {
            let lacks = |name: &str| !dir.exists(path.with_file_name(name));
            let parent = path.parent().and_then(Path::file_name).unwrap_or_default();
            let is_trainers = parent.as_encoded_bytes().starts_with(b"checkpoint-")
                && (path.ends_with("training_args.bin")
                    || (path.ends_with("config.json") && !self.has_weights()));
            if (is_trainers && lacks(TRAINER_STATE))
                || (is_first_node && has_extension(path, &["distcp"]) && lacks(DCP_METADATA))
            {
                return Integrity::Truncated;
            }
            open(dir, path).map_or(Integrity::Unknown, |it| formats::check(path, &it, version.size))
        };
        match self.files.iter().map(check).min() {
            None if self.name.starts_with("checkpoint-") => Integrity::Truncated,
            Some(worst) if worst == Integrity::Truncated || self.is_file() => worst,
            Some(_) if self.has(TRAINER_STATE) || self.has(DCP_METADATA) => Integrity::Complete,
            Some(_) | None => Integrity::Unknown,
        }
    }

    /// Returns the file beside this one with which Accelerate or `torch.distributed.checkpoint` ends a save, if that is older.
    pub fn awaited_file(&self, dir: &Dir) -> Option<PathBuf> {
        let path = Path::new(&self.name);
        let last = match path.file_name()?.to_str()? {
            "model.safetensors" | "pytorch_model.bin" | "optimizer.bin" => {
                let custom =
                    (0..).map(|it| path.with_file_name(format!("custom_checkpoint_{it}.pkl")));
                let custom = custom.take_while(|it| dir.exists(it)).last();
                custom.unwrap_or_else(|| path.with_file_name(ACCELERATE_STATE))
            }
            name if name.ends_with(".distcp") => path.with_file_name(DCP_METADATA),
            _ => return None,
        };
        let written = dir.metadata(&last).and_then(|it| it.modified()).ok()?;
        (written.into_std() < self.modified).then_some(last)
    }

    fn has(&self, file: impl AsRef<Path>) -> bool {
        self.files.contains_key(&Path::new(&self.name).join(file))
    }
}

impl Version {
    pub fn of(metadata: &cap_std::fs::Metadata) -> io::Result<Version> {
        let modified = metadata.modified()?.into_std();
        let created = metadata.created().map_or(modified, |it| it.into_std().min(modified));
        let (inode, size, mode) = (metadata.ino(), metadata.len(), metadata.mode() & 0o777);
        let changed = SystemTime::UNIX_EPOCH
            + Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32);
        Ok(Version { device: metadata.dev(), inode, size, mode, modified, created, changed })
    }

    pub fn stamp(self) -> Stamp {
        let Version { device, inode, modified, changed, .. } = self;
        Stamp { device, inode, modified, changed }
    }
}

/// Returns the last component of the path that a link or a short text file holds.
pub fn read_pointer(dir: &Dir, path: &Path) -> Option<String> {
    let read = || {
        let mut text = String::new();
        open(dir, path).ok()?.take(MAX_POINTER_BYTES).read_to_string(&mut text).ok()?;
        Some(PathBuf::from(text.trim()))
    };
    let target = dir.read_link_contents(path).ok().or_else(read)?;
    Some(target.file_name()?.to_str()?.to_owned())
}

/// Opens a file for reading, without blocking if it is a FIFO.
pub fn open(dir: &Dir, path: &Path) -> io::Result<fs::File> {
    Ok(dir
        .open_with(path, OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK))?
        .into_std())
}
