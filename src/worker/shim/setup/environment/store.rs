//! The one place in a user's cache where builds are kept for later jobs.
//!
//! An *entry* is a directory with files and a record. It is written elsewhere, synced and renamed, and never changes afterwards. Its
//! [`Key`] has the inputs that are known before the build. Its record has those that only the build reveals.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Serialize, de::DeserializeOwned};

use crate::data::{attempt_dir::remove_tree, cache, settings::setup::ENV_DIR};
use crate::shim::setup::{command::notice, key::hash};
use drigs_core::model::{AttemptId, Collect as _};

/// The number changes with the meaning of an entry.
const DIR: &str = "drigs-store-1";
/// Holds what belongs to running attempts. Each name there starts with the attempt's id and a dash.
const ATTEMPTS: &str = "attempts";
const LOCKS: &str = "locks";
const RECORD: &str = "record.json";
/// Maximum numbers of entries. Beyond them, the least recently used go.
const MAX_IN_GROUP: usize = 6;
const MAX_OF_KIND: usize = 64;

#[derive(Clone)]
pub struct Store {
    dir: PathBuf,
    attempt: AttemptId,
    /// The directory of the worker's attempts.
    attempts: PathBuf,
}

/// The key of a store entry. A group holds related entries, such as all builds of one project.
#[derive(Clone, Debug)]
pub struct Key {
    pub kind: &'static str,
    pub group: String,
    pub name: String,
}

pub struct Entry<T> {
    pub dir: PathBuf,
    pub record: T,
}

impl Store {
    /// `env` is the environment's directory in that of `attempt`.
    pub fn open(cache: &Path, env: &Path, attempt: AttemptId) -> io::Result<Store> {
        let attempts = env.ancestors().nth(2).expect("it is in `attempts/ID`").to_owned();
        let store = Store { dir: cache.join(DIR), attempt, attempts };
        fs::create_dir_all(store.dir.join(ATTEMPTS))?;
        for path in children(&store.dir.join(ATTEMPTS)) {
            if !store.is_running(&path) {
                // The next job tries again.
                let _ = remove_tree(&path);
            }
        }
        Ok(store)
    }

    /// Returns a new path on the store's file system. What is there is deleted some time after the attempt.
    pub fn temporary(&self) -> PathBuf {
        self.of_attempt(&format!("{:x}", rand::random::<u64>()))
    }

    /// Returns the entries of a group, newest first. With `name`, returns only those of that key.
    pub fn list<T: DeserializeOwned>(
        &self,
        kind: &str,
        group: &str,
        name: Option<&str>,
    ) -> Vec<Entry<T>> {
        let prefix = format!("{group}.{}", name.unwrap_or_default());
        let dirs = children(&self.dir.join(kind)).filter(|it| file_name(it).starts_with(&prefix));
        let read = |dir: PathBuf| {
            let saved_at = modified(&dir.join(RECORD));
            let record = serde_json::from_slice(&fs::read(dir.join(RECORD)).ok()?).ok()?;
            Some(((saved_at, dir.clone()), Entry { dir, record }))
        };
        dirs.filter_map(read).into_map().into_values().rev().collect()
    }

    /// Returns the newest entry of `key` that `is_valid`, and keeps it until the attempt has ended.
    pub fn find<T: DeserializeOwned>(
        &self,
        key: &Key,
        is_valid: &mut dyn FnMut(&T) -> bool,
    ) -> Option<Entry<T>> {
        let all = self.list(key.kind, &key.group, Some(&key.name));
        all.into_iter().find(|it| is_valid(&it.record) && self.pin(&it.dir).is_ok())
    }

    /// Waits while another attempt builds the thing `name`.
    pub fn lock(&self, name: &str) -> io::Result<File> {
        let wait = || notice("waiting for another task that builds the same packages");
        // A bounded number of files. Unrelated builds rarely share one.
        let path = self.dir.join(LOCKS).join(&hash(&name)[..3]);
        fs::create_dir_all(self.dir.join(LOCKS)).and_then(|()| cache::lock(&path, wait))
    }

    /// Adds an entry, whose files `fill` writes into the directory that it gets.
    pub fn save<T: Serialize>(
        &self,
        key: &Key,
        fill: &mut dyn FnMut(&Path) -> io::Result<T>,
    ) -> io::Result<Entry<T>> {
        let (draft, parent) = (self.temporary(), self.dir.join(key.kind));
        let dir = parent.join(format!("{}.{}.{:016x}", key.group, key.name, rand::random::<u64>()));
        let mut write = || {
            fs::create_dir_all(&parent).and_then(|()| fs::create_dir(&draft))?;
            let record = fill(&draft)?;
            fs::write(draft.join(RECORD), serde_json::to_vec(&record)?)?;
            cache::sync(&draft)?;
            File::create(self.of_attempt(file_name(&dir)))?;
            fs::rename(&draft, &dir).map(|()| record)
        };
        let record = write().inspect_err(|_| _ = remove_tree(&draft))?;
        // Without this, the store is only larger.
        let _ = self.prune(&parent);
        Ok(Entry { dir, record })
    }

    fn pin(&self, entry: &Path) -> io::Result<()> {
        let _lock = self.lock_entries()?;
        File::open(entry)?.set_modified(SystemTime::now())?;
        File::create(self.of_attempt(file_name(entry))).map(drop)
    }

    fn prune(&self, parent: &Path) -> io::Result<()> {
        let lock = self.lock_entries()?;
        let pins = children(&self.dir.join(ATTEMPTS)).filter(|it| self.is_running(it));
        let pinned =
            pins.filter_map(|it| Some(file_name(&it).split_once('-')?.1.to_owned())).into_set();
        let (mut groups, mut kept, mut trash) = (BTreeMap::<String, usize>::new(), 0, Vec::new());
        for (_, dir) in children(parent).map(|it| (modified(&it), it)).into_set().into_iter().rev()
        {
            let name = file_name(&dir);
            let in_group =
                groups.entry(name.split('.').next().unwrap_or_default().to_owned()).or_default();
            if (*in_group < MAX_IN_GROUP && kept < MAX_OF_KIND) || pinned.contains(name) {
                (*in_group, kept) = (*in_group + 1, kept + 1);
            } else {
                let moved = self.temporary();
                fs::rename(&dir, &moved)?;
                trash.push(moved);
            }
        }
        // After a power cut, an entry must not be back with only some of its files.
        if !trash.is_empty() {
            File::open(parent)?.sync_all()?;
        }
        drop(lock);
        trash.iter().try_for_each(|it| remove_tree(it))
    }

    fn lock_entries(&self) -> io::Result<File> {
        cache::lock(&self.dir.join("entries.lock"), || ())
    }

    fn of_attempt(&self, name: &str) -> PathBuf {
        self.dir.join(ATTEMPTS).join(format!("{}-{name}", self.attempt))
    }

    /// Whether the attempt that owns `path` still has its environment.
    fn is_running(&self, path: &Path) -> bool {
        let attempt = file_name(path).split('-').next().unwrap_or_default();
        self.attempts.join(attempt).join(ENV_DIR).exists()
    }
}

pub fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    dir.read_dir().into_iter().flatten().flatten().map(|it| it.path())
}

/// Returns the last component of `path`, or the empty string if that is not text.
pub fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|it| it.to_str()).unwrap_or_default()
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|it| it.modified()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(data: &Path, job: usize) -> Store {
        let env = data.join(format!("attempts/{job}.0.1/env"));
        fs::create_dir_all(&env).unwrap();
        Store::open(&data.join("cache"), &env, format!("{job}.0.1").parse().unwrap()).unwrap()
    }

    fn key(group: &str, name: usize) -> Key {
        Key { kind: "test", group: hash(&group), name: hash(&name) }
    }

    #[test]
    fn an_entry_is_whole_or_absent() {
        let data = tempfile::tempdir().unwrap();
        let store = start(data.path(), 1);
        let mut fail = |dir: &Path| {
            fs::write(dir.join("half"), "").and(Err::<u8, _>(io::Error::other("full")))
        };
        assert!(store.save(&key("a", 0), &mut fail).is_err());
        assert!(store.find::<u8>(&key("a", 0), &mut |_| true).is_none());
        assert_eq!(children(&store.dir.join(ATTEMPTS)).count(), 0);
    }

    /// datahub-project/datahub#19856, apache/airflow#41328: an environment was replaced while a task used it.
    #[test]
    fn only_unused_entries_of_a_full_group_are_deleted() {
        let data = tempfile::tempdir().unwrap();
        let running = start(data.path(), 1);
        running.save(&key("a", 1), &mut |_| Ok(1)).unwrap();
        for (job, group) in [(2, "b")].into_iter().chain((3..20).map(|it| (it, "a"))) {
            start(data.path(), job).save(&key(group, job), &mut |_| Ok(job)).unwrap();
            fs::remove_dir_all(data.path().join(format!("attempts/{job}.0.1"))).unwrap();
        }
        let left = |group| {
            running.list::<usize>("test", &hash(&group), None).iter().map(|it| it.record).into_set()
        };
        assert_eq!((left("a").len(), left("b")), (MAX_IN_GROUP + 1, [2].into()));
        assert!(left("a").contains(&1) && left("a").contains(&19));
    }
}
