//! Finds which of the project's files a build reads and writes. Paths are relative to the working directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{File, Metadata},
    io,
    mem::MaybeUninit,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    },
    path::{Path, PathBuf},
};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

pub type Listing = BTreeMap<PathBuf, Metadata>;
pub type Digests = BTreeMap<PathBuf, String>;

/// The project's files before a build.
pub struct Watch {
    pub before: Listing,
    digests: Digests,
    /// An inotify instance and its directories. Beyond the kernel's limits, every file counts as read.
    events: Option<(OwnedFd, BTreeMap<i32, PathBuf>)>,
}

impl Watch {
    pub fn start(git: &str) -> io::Result<Watch> {
        let (before, mut digests) = (list(Path::new("."))?, Digests::new());
        for (path, _) in before.iter().filter(|(path, it)| it.is_file() || is_git_link(path)) {
            digests.insert(path.clone(), digest(path, git)?);
        }
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).and_then(|fd| {
            let mut dirs = BTreeMap::new();
            for (dir, _) in before.iter().filter(|(path, it)| it.is_dir() || is_git_link(path)) {
                dirs.insert(
                    inotify::add_watch(&fd, dir, WatchFlags::OPEN | WatchFlags::MOVED_FROM)?,
                    dir.clone(),
                );
            }
            Ok((fd, dirs))
        });
        Ok(Watch { before, digests, events: events.ok() })
    }

    /// Returns the files that have been opened, with their earlier contents.
    pub fn read(&self) -> Digests {
        let (opened, mut digests) = (self.opened(), self.digests.clone());
        digests.retain(|path, _| opened.as_ref().is_none_or(|it| it.contains(path)));
        digests
    }

    /// Returns what is new or has changed.
    pub fn written(&self) -> io::Result<Listing> {
        let state =
            |it: &Metadata| (!it.is_dir()).then(|| (it.ino(), it.len(), it.modified().ok()));
        let mut now = list(Path::new("."))?;
        now.retain(|path, it| self.before.get(path).map(state) != Some(state(it)));
        Ok(now)
    }

    fn opened(&self) -> Option<BTreeSet<PathBuf>> {
        let ((fd, dirs), mut buffer) = (self.events.as_ref()?, [MaybeUninit::uninit(); 4096]);
        let (mut reader, mut opened) = (inotify::Reader::new(fd, &mut buffer), BTreeSet::new());
        loop {
            match reader.next() {
                Err(error) => return (error == rustix::io::Errno::AGAIN).then_some(opened),
                Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => return None,
                Ok(event) => {
                    let name = OsStr::from_bytes(event.file_name().unwrap_or_default().to_bytes());
                    let dir = dirs.get(&event.wd())?;
                    opened.extend([dir.join(name), dir.clone()]);
                }
            }
        }
    }
}

/// Hashes a file. `git` stands for the repository to which a link `.git` points.
pub fn digest(path: &Path, git: &str) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    match is_git_link(path) {
        true => hasher.update(git.as_bytes()),
        false => hasher.update_reader(File::open(path)?)?,
    };
    Ok(hasher.finalize().to_string())
}

fn is_git_link(path: &Path) -> bool {
    path.ends_with(".git") && path.is_symlink()
}

/// Hashes the names of files and the targets of links.
pub fn digest_of_names(files: &Listing) -> String {
    let mut hasher = blake3::Hasher::new();
    for (path, metadata) in files {
        let target = metadata.is_symlink().then(|| path.read_link().ok());
        hasher.update(format!("{:?}", (path, target)).as_bytes());
    }
    hasher.finalize().to_string()
}

/// Returns `root` and everything below it. Follows no link.
pub fn list(root: &Path) -> io::Result<Listing> {
    let (mut pending, mut found) = (vec![root.to_owned()], Listing::new());
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            path.read_dir()?.try_for_each(|it| it.map(|it| pending.push(it.path())))?;
        }
        found.insert(path, metadata);
    }
    Ok(found)
}
