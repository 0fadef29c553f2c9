//! The directories that a worker keeps between jobs: each user's cache, datasets and images.
//!
//! Beside each directory `NAME` is `NAME.lock`, on which every attempt that uses the directory holds a shared lock. Its modification
//! time is that of the last use. `NAME.size` has the last measured size, and `NAME.owner` the name of its user.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use tracing::{info, warn};

use super::Entry;
use crate::attempt_dir::{DataDir, allow_traversal, remove_tree};
use crate::system::{space::Space, tree};
use drigs_core::model::{Bytes, Sort as _, UserName};

const USERS: &str = "caches";
const DATASETS: &str = "datasets";
const IMAGES: &str = "images";
const COMPLETE: &str = "complete";
const LOCK: &str = ".lock";
const SIZE: &str = ".size";
const OWNER: &str = ".owner";
/// The contents of a dataset or an image.
pub(super) const DATA: &str = "data";
/// An empty file in an entry that is evicted as soon as no job uses it.
const DELETED: &str = "deleted";
/// The start of the name of a directory that is being deleted.
const TRASH: &str = ".trash-";
/// An entry is kept for this long after its use began, which covers the time between an attempt's download and its start.
const MIN_AGE: Duration = Duration::from_secs(60);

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
        DirBuilder::new().recursive(true).mode(0o711).create(&parent)?;
        allow_traversal(&parent)?;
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

    fn has_owner(&self, user: &str) -> bool {
        fs::read(self.sibling(OWNER)).is_ok_and(|it| it == user.as_bytes())
    }

    /// Returns when the contents were marked as complete.
    pub fn completed_at(&self) -> Option<SystemTime> {
        modified(&self.0.join(COMPLETE))
    }

    /// Writes the contents to disk, and then marks them as complete.
    pub fn mark_complete(&self) -> io::Result<()> {
        rustix::fs::syncfs(File::open(&self.0)?)?;
        File::create(self.0.join(COMPLETE)).map(drop)
    }

    fn used_at(&self) -> SystemTime {
        modified(&self.sibling(LOCK)).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Returns the exclusive lock of an entry that is not in use.
    fn lock_if_idle(&self) -> Option<File> {
        let file = open(&self.sibling(LOCK)).ok()?;
        file.try_lock().ok()?;
        // A time in the future means that the clock was set back.
        let is_old = self.used_at().elapsed().map_or(true, |age| age >= MIN_AGE);
        (is_old || self.0.join(DELETED).exists()).then_some(file)
    }

    /// Returns the disk usage. It is measured again only if the last measurement is older than `changed_at`.
    fn size(&self, changed_at: SystemTime) -> u64 {
        let record = self.sibling(SIZE);
        let is_current = modified(&record).is_some_and(|at| at >= changed_at);
        let known = fs::read_to_string(&record).ok().and_then(|text| text.parse().ok());
        known.filter(|_| is_current).unwrap_or_else(|| {
            let size = tree::usage(&self.0).map_or(0, |it| it.bytes);
            let _ = fs::write(record, size.to_string());
            size
        })
    }

    /// Deletes the entry, unless it is in use. Returns whether it did.
    fn evict(&self) -> bool {
        let Some(lock) = self.lock_if_idle() else { return false };
        let trash = self.0.with_file_name(format!("{TRASH}{:x}", rand::random::<u64>()));
        let moved = fs::rename(&self.0, &trash);
        drop(lock);
        match moved.and_then(|()| remove_tree(&trash)) {
            Ok(()) => info!(path = %self.0.display(), "evicted from the cache"),
            Err(error) => warn!(path = %self.0.display(), %error, "cannot evict from the cache"),
        }
        !self.0.exists()
    }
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

/// Evicts the entries that exceed `limits`, and more while disk space is low, least recently used first. Blocks.
pub fn trim(data: &DataDir, limits: Limits) {
    let mut users = list(&data.root().join(USERS));
    users.retain(|it| {
        let is_large = || it.size(it.used_at()) > limits.each_user.0;
        !(it.lock_if_idle().is_some() && is_large() && it.evict())
    });
    users.extend(trim_to(list(&data.root().join(DATASETS)), limits.all_datasets));
    let mut images = list(&data.root().join(IMAGES));
    images.retain(|it| {
        let is_old = |(key, version)| newest_image(data, key).is_some_and(|it| it != version);
        !(it.image().is_some_and(is_old) && it.evict())
    });
    users.extend(trim_to(images, limits.all_images));
    users.order_by_key(Entry::used_at);
    let is_low = |_: &&Entry| Space::of(data.root()).is_ok_and(|it| !it.shortfall().is_zero());
    users.iter().take_while(is_low).for_each(|entry| _ = entry.evict());
}

/// Deletes the cache, datasets and images of `user`. A dataset that another user's job is reading goes after that job. Entries of
/// earlier versions name no owner, so `uid` of the user's private account identifies them. Blocks.
pub fn remove_user(data: &DataDir, user: &UserName, uid: Option<u32>) -> io::Result<()> {
    for entry in [DATASETS, IMAGES].into_iter().flat_map(|it| list(&data.root().join(it))) {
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
    let found = fs::read_dir(data.root().join(IMAGES)).into_iter().flatten().flatten();
    let versions = found.map(|it| Entry(it.path())).filter_map(|entry| {
        let (_, version) = entry.image().filter(|(own, _)| *own == key)?;
        Some((entry.completed_at()?, version.to_owned()))
    });
    versions.max().map(|(_, version)| version)
}

/// Evicts the incomplete `entries`, and the first ones while all exceed `limit`. Returns the remaining complete ones.
fn trim_to(entries: Vec<Entry>, limit: Bytes) -> Vec<Entry> {
    let mut complete = Vec::new();
    for entry in entries {
        match entry.completed_at().filter(|_| !entry.0.join(DELETED).exists()) {
            Some(at) => complete.push((entry.size(at), entry)),
            None => _ = entry.evict(),
        }
    }
    let mut total: u64 = complete.iter().map(|(size, _)| size).sum();
    for (size, entry) in &complete {
        if total > limit.0 && entry.evict() {
            total -= size;
        }
    }
    complete.into_iter().map(|(_, entry)| entry).filter(|it| it.0.exists()).collect()
}

/// Returns the entries in `parent`, least recently used first, and finishes interrupted evictions.
fn list(parent: &Path) -> Vec<Entry> {
    let mut entries = Vec::new();
    for found in fs::read_dir(parent).into_iter().flatten().flatten() {
        if found.file_name().as_encoded_bytes().starts_with(TRASH.as_bytes()) {
            // The next pass tries again.
            let _ = remove_tree(&found.path());
        } else if found.file_type().is_ok_and(|kind| kind.is_dir()) {
            entries.push(Entry(found.path()));
        }
    }
    entries.order_by_key(Entry::used_at);
    entries
}

pub fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|it| it.modified()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Creates an entry of one MiB that was last used `hours` ago.
    fn fill(entry: Entry, hours: u64, is_complete: bool) -> (Entry, File) {
        let lock = entry.hold().unwrap();
        fs::create_dir(entry.path()).unwrap();
        fs::write(entry.path().join("data"), vec![1; MIB]).unwrap();
        if is_complete {
            entry.mark_complete().unwrap();
        }
        lock.set_modified(SystemTime::now() - Duration::from_secs(hours * 3600)).unwrap();
        (entry, lock)
    }

    #[test]
    fn the_oldest_idle_entries_beyond_the_limits_are_evicted() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::at(root.path());
        let dataset = |name, hours, done| fill(Entry::of_dataset(&data, name), hours, done);
        let user = |name: &str, hours| fill(Entry::of_user(&data, &name.into()), hours, false);
        let held = [dataset("in-use", 9, true), dataset("filling", 9, false), user("busy", 9)];
        let (old, new) = (dataset("old", 5, true).0, dataset("new", 1, true).0);
        let (partial, idle) = (dataset("partial", 1, false).0, user("idle", 1).0);
        let starting = user("starting", 0).0;
        let all_datasets = Bytes(5 * MIB as u64 / 2);
        trim(&data, Limits { each_user: Bytes(1000), all_datasets, all_images: Bytes(0) });
        let exists = |entry: &Entry| entry.path().exists();
        assert!(held.iter().map(|it| &it.0).chain([&new, &starting]).all(exists));
        assert_eq!([&old, &partial, &idle].map(exists), [false; 3]);
    }
}
