//! Finds which of the project's files a build reads and writes. Paths are relative to the working directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{File, Metadata},
    io::{self, Read as _},
    mem::MaybeUninit,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    },
    path::{Path, PathBuf},
    time::SystemTime,
};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use serde::{Deserialize, Serialize};

use crate::shim::setup::key::hash;
use drigs_core::model::Collect as _;

pub type Listing = BTreeMap<PathBuf, Metadata>;

/// The starts of object files and of their archives.
const COMPILED: [&[u8]; 2] = [b"\x7fELF", b"!<ar"];

/// The project's files as they were before any tool ran.
pub struct Sources {
    before: Listing,
    /// Stands for the repository to which a link `.git` points.
    git: String,
    has_times: bool,
    /// An inotify instance and its directories. Beyond the kernel's limits, every file counts as opened.
    events: Option<(OwnedFd, BTreeMap<i32, PathBuf>)>,
    opened: BTreeSet<PathBuf>,
}

/// What a build has seen of the project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The digest of each file that it opened.
    read: BTreeMap<PathBuf, String>,
    /// The uploaded object files. A tool such as make leaves them alone, and opens no source, while they are the newer ones.
    compiled: BTreeSet<PathBuf>,
    /// A hash of the names of all files, and of the times that may decide what is built.
    layout: String,
}

/// What tools have changed in the project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Changes {
    /// In the order of their times.
    pub written: Vec<PathBuf>,
    pub deleted: Vec<PathBuf>,
}

impl Sources {
    pub fn watch(git: String, has_times: bool) -> io::Result<Sources> {
        let before = list(Path::new("."))?;
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).and_then(|fd| {
            let mut dirs = BTreeMap::new();
            for (dir, _) in before.iter().filter(|(path, it)| it.is_dir() || is_git_link(path, it))
            {
                let flags = WatchFlags::OPEN | WatchFlags::MOVED_FROM;
                dirs.insert(inotify::add_watch(&fd, dir, flags)?, dir.clone());
            }
            Ok((fd, dirs))
        });
        Ok(Sources { before, git, has_times, events: events.ok(), opened: BTreeSet::new() })
    }

    /// Returns the files that tools have opened since the last call.
    pub fn take_opened(&mut self) -> BTreeSet<PathBuf> {
        let (events, before) = (self.read_events(), &self.before);
        let is_input = |path: &PathBuf| {
            before.get(path).is_some_and(|it| it.is_file() || is_git_link(path, it))
        };
        let opened = events.unwrap_or_else(|| before.keys().cloned().into_set());
        let opened = opened.into_iter().filter(is_input).into_set();
        self.opened.extend(opened.iter().cloned());
        opened
    }

    /// Returns what the tools have seen so far, besides the `known` files.
    pub fn trace(&mut self, known: &BTreeSet<PathBuf>) -> Trace {
        self.unwatched(&|this| {
            let read =
                this.opened.difference(known).map(|it| (it.clone(), this.digest(it))).into_map();
            let files = this
                .before
                .iter()
                .filter(|(path, it)| this.has_times && it.is_file() && is_compiled(path));
            let compiled = files.map(|it| it.0.clone()).into_set();
            Trace { layout: this.layout(&read, &compiled), read, compiled }
        })
    }

    /// Whether a build would now see the same.
    pub fn matches(&mut self, trace: &Trace) -> bool {
        self.unwatched(&|this| {
            this.layout(&trace.read, &trace.compiled) == trace.layout
                && trace.read.iter().all(|(path, old)| this.digest(path) == *old)
        })
    }

    pub fn changes(&self) -> io::Result<Changes> {
        let now = list(Path::new("."))?;
        let written =
            now.iter().filter(|(path, it)| self.before.get(*path).map(state) != Some(state(it)));
        let written = written.map(|(path, it)| (it.modified().ok(), path.clone())).into_set();
        Ok(Changes {
            written: written.into_iter().map(|it| it.1).collect(),
            deleted: self.before.keys().filter(|it| !now.contains_key(*it)).cloned().collect(),
        })
    }

    /// Calls `work`, and forgets which files it opens.
    pub fn unwatched<T>(&mut self, work: &dyn Fn(&Sources) -> T) -> T {
        self.take_opened();
        let result = work(self);
        // An overflow here has lost no event of a tool.
        self.read_events();
        result
    }

    /// Identifies the contents that a file had before any tool ran. If one has changed it, only its former size and time are left.
    fn digest(&self, path: &Path) -> String {
        let Some(before) = self.before.get(path) else { return String::new() };
        if is_git_link(path, before) {
            return hash(&self.git);
        }
        let is_unchanged = path.symlink_metadata().is_ok_and(|it| state(&it) == state(before));
        let read = || {
            blake3::Hasher::new().update_reader(File::open(path).ok()?).ok().map(|it| it.finalize())
        };
        match is_unchanged.then(read).flatten() {
            Some(contents) => hash(&(contents.as_bytes(), before.mode() & 0o100)),
            None => hash(&(before.len(), before.mtime(), before.mtime_nsec())),
        }
    }

    /// Hashes the names of all files, the order of the times of those that were `read`, and which files are newer than the `compiled`.
    fn layout(&self, read: &BTreeMap<PathBuf, String>, compiled: &BTreeSet<PathBuf>) -> String {
        let time = |path: &PathBuf| {
            self.before.get(path).filter(|it| self.has_times && it.is_file())?.modified().ok()
        };
        let sorted = |paths: &mut dyn Iterator<Item = &PathBuf>| {
            Vec::from_iter(paths.filter_map(time).into_set())
        };
        let (read_times, compiled_times) = (sorted(&mut read.keys()), sorted(&mut compiled.iter()));
        let mut hasher = blake3::Hasher::new();
        for (path, metadata) in &self.before {
            let rank =
                |times: &[SystemTime]| time(path).map(|own| times.partition_point(|it| *it < own));
            // The repository is in the attempt's directory.
            let target = (metadata.is_symlink() && !is_git_link(path, metadata))
                .then(|| path.read_link().unwrap_or_default().into_os_string());
            let among_read = read.contains_key(path).then(|| rank(&read_times));
            hasher.update(
                hash(&(path.as_os_str(), target, among_read, rank(&compiled_times))).as_bytes(),
            );
        }
        hasher.finalize().to_string()
    }

    /// Empties the queue of events. Returns `None` if some are missing.
    fn read_events(&self) -> Option<BTreeSet<PathBuf>> {
        let ((fd, dirs), mut buffer) = (self.events.as_ref()?, [MaybeUninit::uninit(); 4096]);
        let (mut reader, mut opened, mut is_complete) =
            (inotify::Reader::new(fd, &mut buffer), BTreeSet::new(), true);
        loop {
            match reader.next() {
                Err(error) => {
                    return (is_complete && error == rustix::io::Errno::AGAIN).then_some(opened);
                }
                Ok(event) => {
                    let name = OsStr::from_bytes(event.file_name().unwrap_or_default().to_bytes());
                    is_complete &= !event.events().contains(ReadFlags::QUEUE_OVERFLOW);
                    opened.extend(
                        dirs.get(&event.wd())
                            .into_iter()
                            .flat_map(|it| [it.join(name), it.clone()]),
                    );
                }
            }
        }
    }
}

/// Returns `root` and everything below it. Follows no link.
pub fn list(root: &Path) -> io::Result<Listing> {
    drigs_client::walk_dir(root).collect()
}

/// Returns what changes when a file is written or replaced.
fn state(metadata: &Metadata) -> Option<(u64, u64, Option<SystemTime>)> {
    (!metadata.is_dir()).then(|| (metadata.ino(), metadata.len(), metadata.modified().ok()))
}

fn is_git_link(path: &Path, metadata: &Metadata) -> bool {
    metadata.is_symlink() && path.ends_with(".git")
}

fn is_compiled(path: &Path) -> bool {
    let mut start = [0; 4];
    File::open(path).and_then(|mut it| it.read_exact(&mut start)).is_ok()
        && COMPILED.contains(&&start[..])
}
