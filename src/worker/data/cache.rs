//! The directories that a worker keeps between jobs: each user's caches, datasets and images.
//!
//! Beside each directory `NAME` is `NAME.lock`, on which every attempt that uses the directory holds a shared lock. Its modification
//! time is when a job last began to use it, or was waiting to. `NAME.size` has the last measured size, and `NAME.owner` the name of its user.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use tracing::{info, warn};

use super::attempt_dir::{DataDir, allow_traversal, remove_tree};
use super::settings::setup::Entry;
use crate::system::other_disk;
use crate::system::tree;
use drigs_core::model::{Bytes, UserName};

const USERS: &str = "caches";
const DATASETS: &str = "datasets";
const IMAGES: &str = "images";
const COMPLETE: &str = "complete";
const LOCK: &str = ".lock";
const SIZE: &str = ".size";
const OWNER: &str = ".owner";
/// The contents of a dataset or an image.
pub(crate) const DATA: &str = "data";
/// An empty file in an entry that is evicted as soon as no job uses it.
const DELETED: &str = "deleted";
/// The start of the name of a directory that is being deleted.
const TRASH: &str = ".trash-";
/// An entry counts as wanted for this long after its use began or it was [marked](Entry::mark_wanted).
pub const WANTED_FOR: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Users,
    Datasets,
    Images,
    /// The users' directories [in `/tmp`](in_tmp).
    InTmp,
}

/// The sizes beyond which entries that are not in use are evicted.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub each_user: Bytes,
    pub all_datasets: Bytes,
    pub all_images: Bytes,
}

impl Entry {
    pub fn of_user(data: &DataDir, user: &UserName) -> Entry {
        // A user's name may end in `.lock`, or look like a path or like trash.
        let name = match user.as_str().contains(['/', ':']) || user.as_str().starts_with('.') {
            true => format!("{}.hashed", blake3::hash(user.as_str().as_bytes())),
            false => format!("{user}.d"),
        };
        Entry(data.root().join(USERS).join(name))
    }

    pub fn of_dataset(data: &DataDir, name: &str) -> Entry {
        Entry(data.root().join(DATASETS).join(name))
    }

    pub fn of_image(data: &DataDir, key: &str, version: &str) -> Entry {
        Entry(data.root().join(IMAGES).join(format!("{key}-{version}")))
    }

    /// Returns the key and the version of an image.
    fn image(&self) -> Option<(&str, &str)> {
        self.0.file_name()?.to_str()?.split_once('-')
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Protects the entry from eviction until the returned file is closed.
    pub fn hold(&self) -> io::Result<File> {
        let parent = self.0.with_file_name("");
        if !parent.metadata().is_ok_and(|it| it.mode() & 0o777 == 0o711) {
            DirBuilder::new().recursive(true).mode(0o711).create(&parent)?;
            allow_traversal(&parent)?;
        }
        let file = open(&self.sibling(LOCK))?;
        file.lock_shared()?;
        file.set_modified(SystemTime::now())?;
        Ok(file)
    }

    /// Like [`Self::hold`], with a read-only descriptor that programs inherit.
    pub fn hold_across_exec(&self) -> io::Result<File> {
        let _held = self.hold()?;
        let file = File::open(self.sibling(LOCK))?;
        file.lock_shared()?;
        rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::empty())?;
        Ok(file)
    }

    pub fn sibling(&self, suffix: &str) -> PathBuf {
        let mut path = self.0.clone().into_os_string();
        path.push(suffix);
        path.into()
    }

    /// Records whose removal deletes the entry. Call it after [`Self::hold`].
    pub fn set_owner(&self, user: &str) -> io::Result<()> {
        if self.has_owner(user) {
            Ok(())
        } else {
            io::Write::write_all(&mut open(&self.sibling(OWNER))?, user.as_bytes())
        }
    }

    pub fn has_owner(&self, user: &str) -> bool {
        fs::read(self.sibling(OWNER)).is_ok_and(|it| it == user.as_bytes())
    }

    /// Returns when the contents were marked as complete.
    pub fn completed_at(&self) -> Option<SystemTime> {
        modified(&self.0.join(COMPLETE))
    }

    /// Writes the contents to disk, and then marks them as complete.
    pub fn mark_complete(&self) -> io::Result<()> {
        sync(&self.0)?;
        File::create(self.0.join(COMPLETE)).map(drop)
    }

    /// Records that a waiting job needs the entry.
    pub fn mark_wanted(&self) {
        let _ = File::open(self.sibling(LOCK)).and_then(|it| it.set_modified(SystemTime::now()));
    }

    pub fn used_at(&self) -> SystemTime {
        modified(&self.sibling(LOCK)).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Returns the exclusive lock of an entry that is not in use.
    pub fn lock_if_idle(&self) -> Option<File> {
        open(&self.sibling(LOCK)).ok().filter(|it| it.try_lock().is_ok())
    }

    /// Returns the time since the entry was last used or wanted, or `None` while it is in use.
    pub fn idle_for(&self) -> Option<Duration> {
        self.lock_if_idle()?.unlock().ok()?;
        // A time in the future means that the clock was set back.
        Some(self.used_at().elapsed().unwrap_or(WANTED_FOR))
    }

    /// Whether no new job can use the entry: its fill has not finished, its owner was removed, or a newer image has replaced it.
    pub fn is_obsolete(&self) -> bool {
        let parent = self.0.with_file_name("");
        let is_old = |(key, version)| newest_in(&parent, key).is_some_and(|it| it != version);
        !self.is_users()
            && (self.completed_at().is_none()
                || self.0.join(DELETED).exists()
                || self.image().filter(|_| parent.ends_with(IMAGES)).is_some_and(is_old))
    }

    /// Returns the disk usage in bytes. It is measured again only if the entry may have changed.
    pub fn size(&self) -> u64 {
        // A user can create any file in their own cache.
        let completed_at = self.completed_at().filter(|_| !self.is_users());
        let changed_at = completed_at.unwrap_or_else(|| self.used_at());
        let record = self.sibling(SIZE);
        let is_current = modified(&record).is_some_and(|at| at >= changed_at);
        let known = fs::read_to_string(&record).ok().and_then(|text| text.parse().ok());
        known.filter(|_| is_current).unwrap_or_else(|| {
            let size = tree::usage(&self.0).map_or(0, |it| it.bytes);
            let _ = fs::write(record, size.to_string());
            size
        })
    }

    fn is_users(&self) -> bool {
        self.0
            .parent()
            .is_some_and(|it| it.as_os_str().as_encoded_bytes().ends_with(USERS.as_bytes()))
    }

    /// Returns a new path beside the entry. `list` deletes what is left there.
    pub fn trash(&self) -> PathBuf {
        self.0.with_file_name(format!("{TRASH}{:x}", rand::random::<u64>()))
    }

    /// Deletes the entry, unless it is in use. Returns whether it did.
    pub fn evict(&self) -> bool {
        let Some(lock) = self.lock_if_idle() else { return false };
        let trash = self.trash();
        let moved = fs::rename(&self.0, &trash);
        drop(lock);
        match moved.and_then(|()| remove_tree(&trash)) {
            Ok(()) => info!(path = %self.0.display(), "evicted from the cache"),
            Err(error) => warn!(path = %self.0.display(), %error, "cannot evict from the cache"),
        }
        !self.0.exists()
    }
}

/// Returns the directory below `/tmp` for the entries that must be there. It is on the [other disk](other_disk), if that is mounted
/// there.
pub fn in_tmp(data: &DataDir) -> PathBuf {
    let mounted = other_disk::temp().filter(|it| it.starts_with("/tmp"));
    mounted.map_or_else(|| directly_in_tmp(data), |it| it.join(USERS))
}

fn directly_in_tmp(data: &DataDir) -> PathBuf {
    let hash = blake3::hash(data.root().as_os_str().as_encoded_bytes()).to_hex();
    PathBuf::from(format!("/tmp/drigs-{hash:.8}-{USERS}"))
}

/// Whether `path` is a directory in which only this account can create files. Anyone can take a name in `/tmp`.
pub fn is_own_dir(path: &Path) -> bool {
    let is_own = |it: fs::Metadata| {
        it.is_dir() && it.uid() == rustix::process::geteuid().as_raw() && it.mode() & 0o022 == 0
    };
    // A final slash would follow a link.
    path.components().as_path().symlink_metadata().is_ok_and(is_own)
}

/// Syncs the file system of `dir`. Call it before marking the files there as complete, or a power cut can keep only the mark.
pub fn sync(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

/// Takes the exclusive lock of the file `path`, which is created if necessary. Calls `on_wait` if it must wait.
pub fn lock(path: &Path, on_wait: impl FnOnce()) -> io::Result<File> {
    let file = open(path)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            on_wait();
            file.lock()?;
        }
        Err(TryLockError::Error(error)) => return Err(error),
    }
    Ok(file)
}

/// Deletes the cache, datasets and images of `user`. A dataset that another user's job is reading goes after that job. Entries of
/// earlier versions name no owner, so `uid` of the user's private account identifies them. Blocks.
pub fn remove_user(data: &DataDir, user: &UserName, uid: Option<u32>) -> io::Result<()> {
    for entry in [Kind::Datasets, Kind::Images].into_iter().flat_map(|it| list(data, it)) {
        let has_uid = entry.0.join(DATA).symlink_metadata().is_ok_and(|it| Some(it.uid()) == uid);
        if has_uid || entry.has_owner(user.as_str()) {
            File::create(entry.0.join(DELETED))?;
            entry.evict();
            remove_tree(&entry.sibling(OWNER))?;
        }
    }
    remove_tree(Entry::of_user(data, user).path())
}

/// Returns the version of the image `key` that was completed last.
pub fn newest_image(data: &DataDir, key: &str) -> Option<String> {
    newest_in(&data.root().join(IMAGES), key)
}

fn newest_in(images: &Path, key: &str) -> Option<String> {
    let found = fs::read_dir(images).into_iter().flatten().flatten();
    let versions = found.map(|it| Entry(it.path())).filter_map(|entry| {
        let (_, version) = entry.image().filter(|(own, _)| *own == key)?;
        // A version with a time in the future is from before the clock was set back.
        Some((entry.completed_at().map(|at| (at.elapsed().is_ok(), at))?, version.to_owned()))
    });
    versions.max().map(|(_, version)| version)
}

/// Returns the entries of one kind, and finishes interrupted evictions. Blocks.
pub fn list(data: &DataDir, kind: Kind) -> Vec<Entry> {
    let mut parents = match kind {
        Kind::Users => vec![data.root().join(USERS)],
        Kind::Datasets => vec![data.root().join(DATASETS)],
        Kind::Images => vec![data.root().join(IMAGES)],
        Kind::InTmp => {
            [in_tmp(data), directly_in_tmp(data)].into_iter().filter(|it| is_own_dir(it)).collect()
        }
    };
    parents.dedup();
    let mut entries = Vec::new();
    for found in parents.into_iter().flat_map(fs::read_dir).flatten().flatten() {
        if found.file_name().as_encoded_bytes().starts_with(TRASH.as_bytes()) {
            // The next pass tries again.
            let _ = remove_tree(&found.path());
        } else if found.file_type().is_ok_and(|kind| kind.is_dir()) {
            entries.push(Entry(found.path()));
        }
    }
    entries
}

/// Opens a lock file. On NFS, a shared lock needs a readable descriptor, and an exclusive one a writable descriptor.
pub fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|it| it.modified()).ok()
}
