//! Walks a working directory, and identifies and encodes what it finds. Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{CStr, OsStr},
    io,
    os::{fd::BorrowedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rustix::fs::{
    AtFlags, FileType, Stat, Timespec, Timestamps, UTIME_OMIT, readlinkat, utimensat,
};

use crate::data::{attempt_dir::FILES, own_names};
use crate::system::tree::{self, Next};
use drigs_core::model::BlobHash;

const MAX_PATH_BYTES: usize = 4095;
pub(super) const RESTORED: u8 = 1;
pub(super) const DIRECTORY: u8 = 2;
pub(super) const DELETED: u8 = 4;

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub flags: u8,
    pub identity: u64,
    pub path: PathBuf,
}

/// A regular file, directory or symbolic link during a [`walk`].
pub struct Found<'a> {
    pub parent: BorrowedFd<'a>,
    pub name: &'a CStr,
    pub stat: &'a Stat,
    pub kind: FileType,
    /// `None` if it is too long for a transfer.
    pub path: Option<&'a Path>,
    /// Whether its inode, or that of a directory above it, is among those that the walk was told to mark.
    pub is_marked: bool,
}

/// Sets the modification time of each regular file in the working directory of `dir` for which `time` has one.
pub fn set_times(dir: &Path, time: &dyn Fn(&Path) -> Option<SystemTime>) -> io::Result<()> {
    let mut result = Ok(());
    walk(&dir.join(FILES), &BTreeSet::new(), &mut |it| {
        let at = it.path.filter(|_| it.kind.is_file()).and_then(time).map(unix_time);
        if let Some(at) = at.filter(|at| *at != it.modified_at()) {
            let last_modification =
                Timespec { tv_sec: at.as_secs() as _, tv_nsec: at.subsec_nanos().into() };
            let times = Timestamps {
                last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
                last_modification,
            };
            result = result.and(utimensat(it.parent, it.name, &times, AtFlags::SYMLINK_NOFOLLOW));
        }
        Next::Enter
    });
    Ok(result?)
}

impl Found<'_> {
    /// The Unix time of its last change, which a job cannot set.
    pub fn changed_at(&self) -> Duration {
        stat_time(self.stat.st_ctime, self.stat.st_ctime_nsec)
    }

    pub(super) fn is_temporary(&self) -> bool {
        let name = self.name.to_bytes();
        name.starts_with(b".") && own_names::is_temporary(OsStr::from_bytes(name))
    }

    pub(super) fn modified_at(&self) -> Duration {
        stat_time(self.stat.st_mtime, self.stat.st_mtime_nsec)
    }

    fn link_target(&self) -> PathBuf {
        let target = readlinkat(self.parent, self.name, Vec::new()).unwrap_or_default();
        OsStr::from_bytes(target.as_bytes()).into()
    }

    /// Returns a hash that changes with the path, with a link's target, and with a file's inode, size and times.
    pub(super) fn identity(&self, path: &Path) -> u64 {
        match self.kind {
            FileType::Directory => identity(path, &[]),
            FileType::Symlink => identity(path, self.link_target().as_os_str().as_bytes()),
            _ => file_identity(
                path,
                self.stat.st_ino,
                self.stat.st_size.unsigned_abs(),
                [self.modified_at(), self.changed_at()],
            ),
        }
    }
}

/// Visits the files, directories and links below `root`, parents first. Returns whether all directories could be read.
pub fn walk(
    root: &Path,
    marked: &BTreeSet<u64>,
    visit: &mut dyn FnMut(&Found<'_>) -> Next,
) -> bool {
    // For each directory's inode: its path, and whether it is marked.
    let (mut dirs, mut is_complete) = (BTreeMap::<u64, (Option<PathBuf>, bool)>::new(), true);
    // While the job runs, `root` may be a link; see `project_dir::Method::Move`.
    let walked = tree::walk_with_inodes(&root.join("."), &mut |(parent, above), name, stat| {
        let (dir, is_marked) =
            dirs.entry(above).or_insert_with(|| (Some(PathBuf::new()), marked.contains(&above)));
        let path = dir.as_ref().map(|it| it.join(OsStr::from_bytes(name.to_bytes())));
        let path = path.filter(|it| it.as_os_str().len() <= MAX_PATH_BYTES);
        let (is_marked, kind) =
            (*is_marked || marked.contains(&stat.st_ino), FileType::from_raw_mode(stat.st_mode));
        if !(kind.is_dir() || kind.is_file() || kind.is_symlink()) {
            return Next::Skip;
        }
        let next = visit(&Found { parent, name, stat, kind, path: path.as_deref(), is_marked });
        if kind.is_dir() {
            dirs.insert(stat.st_ino, (path, is_marked));
            is_complete &= stat.st_mode & 0o500 == 0o500;
        }
        next
    });
    walked.is_ok() && is_complete
}

pub(super) fn encode_entries(entries: &[Entry]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for Entry { flags, identity, path } in entries {
        bytes.push(*flags);
        bytes.extend(identity.to_le_bytes());
        bytes.extend(path.as_os_str().as_bytes());
        bytes.push(0);
    }
    bytes
}

pub(super) fn decode_entries(mut rest: &[u8]) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    while let Some((&flags, after)) = rest.split_first() {
        let (identity, after) = after.split_first_chunk()?;
        let name = CStr::from_bytes_until_nul(after).ok().filter(|it| !it.is_empty())?.to_bytes();
        let (identity, path) = (u64::from_le_bytes(*identity), OsStr::from_bytes(name).into());
        entries.push(Entry { flags, identity, path });
        rest = &after[name.len() + 1..];
    }
    Some(entries)
}

pub(super) fn file_identity(path: &Path, inode: u64, size: u64, times: [Duration; 2]) -> u64 {
    let [modified, changed] = times.map(|it| it.as_nanos());
    identity(
        path,
        [inode.into(), size.into(), modified, changed].map(u128::to_le_bytes).as_flattened(),
    )
}

pub(super) fn identity(path: &Path, rest: &[u8]) -> u64 {
    let hash = BlobHash::of(&[path.as_os_str().as_bytes(), &[0], rest].concat());
    u64::from_le_bytes(hash.0.as_chunks().0[0])
}

pub(super) fn unix_time(at: SystemTime) -> Duration {
    at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

fn stat_time(seconds: i64, nanos: impl TryInto<u32>) -> Duration {
    Duration::new(seconds.max(0).unsigned_abs(), nanos.try_into().unwrap_or(0))
}
