//! A controller's data directory, locked by one process and bound to one controller ID and cluster.

use std::{
    fs::{self, File, OpenOptions},
    io::{Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use crate::store::{
    Dismissal, Error, backup_blobs,
    sqlite::{self, sync_dir},
};
use drigs_core::model::Sort as _;

/// An open data directory. Holds the directory's lock until closed or dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Mutex<Identity>,
    clean: bool,
    check_pending: AtomicBool,
    lock: Mutex<Option<File>>,
}

/// Contents of `node.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    format: u32,
    node_id: u64,
    /// The cluster's ID, or `None` until the controller joins a cluster. Until then, the controller is treated as having no data.
    cluster_id: Option<String>,
    /// Inode number of the data directory, which changes if the directory is copied. A controller refuses to start from a copy,
    /// because the copy may lack the original's latest Raft votes and log entries.
    ///
    /// `None` if an older DRIGS version wrote `node.json`, or if an operator cleared this field after moving the directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    home: Option<String>,
    /// If set, the reason why no controller may start from this directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    dismissed: Option<String>,
    /// Releases up to 0.7.0 stored only the text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    dismissal: Option<Dismissal>,
    /// The unfinished `drigs cluster recover` run on this directory, if any. While it is set, no controller can start here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recovering: Option<Recovery>,
}

impl Identity {
    fn dismissal(&self) -> Option<(String, Dismissal)> {
        let why = self.dismissed.clone()?;
        let cause = self.dismissal.unwrap_or_else(|| match why.as_str() {
            why if why.contains(". This controller must not vote again") => Dismissal::Damaged,
            UNFINISHED_RESTORE => Dismissal::UnfinishedRestore,
            _ => Dismissal::Excluded,
        });
        Some((why, cause))
    }
}

/// The new cluster ID and Raft term that `drigs cluster recover` assigns when it rebuilds a cluster from one controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// ID of the cluster after the recovery.
    pub cluster_id: String,
    /// Term of the log entries that the recovery appends, higher than that of all existing entries.
    pub term: u64,
}

const FORMAT: u32 = 1;
const LOCK: &str = "LOCK";
/// Time to wait for the directory lock. A lock can briefly outlive its owner, because a forked child holds it until it calls
/// `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const IDENTITY: &str = "node.json";
const LOG: &str = "log.db";
/// Symlink to the current state database. A snapshot is installed by replacing the link.
const STATE: &str = "state.db";
/// File found only in a worker's data directory. A controller looks for it to avoid using such a directory by mistake.
const WORKER_IDENTITY: &str = "worker.json";
/// Marker file that a clean shutdown creates and the next open removes.
const CLEAN: &str = "CLEAN";
/// Directory found at the root of a mounted filesystem. Ignored when checking that a data directory is empty.
const LOST_AND_FOUND: &str = "lost+found";
/// Error text that is stored in `node.json` while a backup is being restored. An interrupted restore is recognized by this exact
/// text, so it must not change.
const UNFINISHED_RESTORE: &str =
    "a backup was being restored here, and that broke off: run `drigs cluster restore` again";

impl DataDir {
    /// Opens or creates the data directory of controller `node_id`. Fails if the directory is locked, incomplete, a copy or owned
    /// by another controller.
    pub fn open(path: &Path, node_id: u64) -> Result<Self, Error> {
        let dir = DataDir::open_for_recovery(path, node_id)?;
        match dir.recovering() {
            None => Ok(dir),
            Some(_) => Err(Error::Recovering { path: path.to_owned() }),
        }
    }

    /// Opens the directory like [`DataDir::open`], but also accepts one in which `drigs cluster recover` was interrupted.
    pub fn open_for_recovery(path: &Path, node_id: u64) -> Result<Self, Error> {
        let dir = DataDir::open_to_read(path, node_id)?;
        let identity = dir.identity.lock().clone();
        if let Some((why, cause)) = identity.dismissal() {
            return Err(Error::Dismissed { path: path.to_owned(), why, cause });
        }
        let here = inode(path)?;
        match identity.home {
            Some(home) if home != here => return Err(Error::Copied { path: path.to_owned() }),
            Some(_) => {}
            None => dir.rewrite(|identity| identity.home = Some(here))?,
        }
        Ok(dir)
    }

    /// Returns the ID of the controller that owns the directory at `path`, if any.
    pub fn node_id(path: &Path) -> Result<Option<u64>, Error> {
        Ok(read_identity(&path.join(IDENTITY))?.map(|identity| identity.node_id))
    }

    /// Whether the directory at `path` belongs to a cluster. Changes nothing.
    pub fn has_joined(path: &Path) -> Result<bool, Error> {
        Ok(read_identity(&path.join(IDENTITY))?.is_some_and(|it| it.cluster_id.is_some()))
    }

    /// Opens the directory for inspection. Unlike [`DataDir::open`], also accepts a copied directory or that of a removed
    /// controller.
    pub fn open_to_read(path: &Path, node_id: u64) -> Result<Self, Error> {
        create_private(path)?;
        let lock = lock(path)?;
        let identity = match read_identity(&path.join(IDENTITY))? {
            Some(identity) => identity,
            None if path.join(WORKER_IDENTITY).exists() => {
                return Err(Error::Workers { path: path.to_owned() });
            }
            None => {
                for file in [LOG, STATE] {
                    if path.join(file).exists() {
                        let record = format!("there is a {file}, but no {IDENTITY}");
                        return Err(Error::corrupt(path, record));
                    }
                }
                create_identity(path, node_id, false)?
            }
        };
        if identity.node_id != node_id {
            return Err(Error::OtherNode {
                path: path.to_owned(),
                found: identity.node_id,
                expected: node_id,
            });
        }
        for file in [LOG, STATE] {
            if identity.cluster_id.is_some() && !path.join(file).exists() {
                return Err(Error::corrupt(&path.join(file), "the file is missing"));
            }
            // Starting with a fresh database would lose this controller's votes and acknowledged entries.
            if identity.cluster_id.is_some() && !sqlite::has_schema(&path.join(file))? {
                return Err(Error::corrupt(&path.join(file), "the file is empty"));
            }
        }
        let clean = fs::remove_file(path.join(CLEAN)).is_ok();
        Ok(DataDir::new(path, identity, clean, lock))
    }

    fn new(path: &Path, identity: Identity, clean: bool, lock: File) -> Self {
        DataDir {
            path: path.to_owned(),
            identity: Mutex::new(identity),
            clean,
            check_pending: AtomicBool::new(false),
            lock: Mutex::new(Some(lock)),
        }
    }

    /// Prepares a directory for restoring a backup. It must be empty or hold only the files of an interrupted restore. No
    /// controller can start from it until [`DataDir::end_restoration`] marks the restore as complete.
    pub fn begin_restoration(path: &Path, node_id: u64) -> Result<Self, Error> {
        create_private(path)?;
        // Restrict access to an existing directory. This may fail for a mount point that another user owns.
        let _ = fs::set_permissions(path, fs::Permissions::from_mode(0o700));
        check_empty(path)?;
        let lock = lock(path)?;
        // Another process may have filled the directory before the lock was taken.
        check_empty(path)?;
        clear(path)?;
        let identity = create_identity(path, node_id, true)?;
        Ok(DataDir::new(path, identity, false, lock))
    }

    /// Marks the restore of a backup as complete, so that a controller can start from this directory as a member of `cluster_id`.
    pub fn end_restoration(&self, cluster_id: &str) -> Result<(), Error> {
        sync_dir(&self.path)?;
        self.rewrite(|identity| {
            identity.cluster_id = Some(cluster_id.to_owned());
            (identity.dismissed, identity.dismissal) = (None, None);
        })
    }

    /// Aborts the restore and removes the files that it created.
    pub fn give_up_restoration(self) -> Result<(), Error> {
        clear(&self.path)?;
        let lock = self.path.join(LOCK);
        fs::remove_file(&lock).map_err(Error::io("remove", &lock))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn log(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// Returns the path of the symlink to the current state database.
    pub fn state(&self) -> PathBuf {
        self.path.join(STATE)
    }

    /// Whether the previous process closed the directory cleanly.
    pub fn was_closed(&self) -> bool {
        self.clean
    }

    /// Records that the state database has not been checked for corruption yet, because it is too large to check during startup.
    /// Until the check passes, any shutdown counts as unclean, which makes the next start repeat the check.
    pub(super) fn defer_check(&self) {
        self.check_pending.store(true, Ordering::SeqCst);
    }

    pub(super) fn mark_checked(&self) {
        self.check_pending.store(false, Ordering::SeqCst);
    }

    /// Returns the ID of the cluster that this controller has joined, if any.
    pub fn cluster_id(&self) -> Option<String> {
        self.identity.lock().cluster_id.clone()
    }

    /// Records on disk that this directory belongs to cluster `cluster_id`. Fails if it already belongs to a different cluster.
    pub fn join(&self, cluster_id: &str) -> Result<(), Error> {
        let mut identity = self.identity.lock();
        if let Some(found) = &identity.cluster_id {
            return match found == cluster_id {
                true => Ok(()),
                false => Err(Error::OtherCluster {
                    path: self.path.clone(),
                    found: found.clone(),
                    expected: cluster_id.to_owned(),
                }),
            };
        }
        let joined = Identity { cluster_id: Some(cluster_id.to_owned()), ..identity.clone() };
        write_identity(&self.path, &joined)?;
        *identity = joined;
        Ok(())
    }

    /// Returns the cluster ID and term chosen by an unfinished `drigs cluster recover`, if any.
    pub fn recovering(&self) -> Option<Recovery> {
        self.identity.lock().recovering.clone()
    }

    /// Records that `drigs cluster recover` has started. No controller can start from the directory until it finishes.
    pub fn begin_recovery(&self, recovery: &Recovery) -> Result<(), Error> {
        self.rewrite(|identity| identity.recovering = Some(recovery.clone()))
    }

    /// Completes `drigs cluster recover` by switching the directory to the new cluster ID.
    pub fn end_recovery(&self) -> Result<(), Error> {
        self.rewrite(|identity| {
            if let Some(recovered) = identity.recovering.take() {
                identity.cluster_id = Some(recovered.cluster_id);
            }
        })
    }

    fn rewrite(&self, change: impl FnOnce(&mut Identity)) -> Result<(), Error> {
        let mut identity = self.identity.lock();
        let mut changed = identity.clone();
        change(&mut changed);
        write_identity(&self.path, &changed)?;
        *identity = changed;
        Ok(())
    }

    /// Durably prevents any controller from starting from this directory, for the given reason.
    pub fn dismiss(&self, why: &str, cause: Dismissal) -> Result<(), Error> {
        self.rewrite(|it| (it.dismissed, it.dismissal) = (Some(why.to_owned()), Some(cause)))
    }

    /// Releases the directory lock. `clean` means that all files were flushed and closed.
    pub fn close(&self, clean: bool) -> Result<(), Error> {
        let lock = self.lock.lock().take();
        if lock.is_none() || !clean || self.check_pending.load(Ordering::SeqCst) {
            return Ok(());
        }
        let path = self.path.join(CLEAN);
        File::create(&path).map_err(Error::io("write", &path))?;
        sync_dir(&self.path)
    }
}

/// Returns the directory's inode number, which is saved in `node.json` to detect a copied directory. It is formatted as 16 hex
/// digits, so that the file's size does not depend on the number.
fn inode(path: &Path) -> Result<String, Error> {
    let found = fs::metadata(path).map_err(Error::io("read", path))?;
    Ok(format!("{:016x}", found.ino()))
}

/// Creates the directory with owner-only access, because it holds job commands and environment variables.
fn create_private(path: &Path) -> Result<(), Error> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    // The parent may also contain a worker's directory, which job users must be able to reach.
    let above = path.parent().map_or(Ok(()), |parent| builder.mode(0o711).create(parent));
    let made = above.and_then(|()| builder.mode(0o700).create(path));
    made.map_err(Error::io("create", path))
}

fn names(path: &Path) -> Result<Vec<String>, Error> {
    let entries = fs::read_dir(path).map_err(Error::io("list", path))?;
    Ok(entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// Fails unless the directory is empty or holds only the files of an interrupted restore.
fn check_empty(path: &Path) -> Result<(), Error> {
    let identity = read_identity(&path.join(IDENTITY))?;
    let interrupted =
        matches!(identity.and_then(|it| it.dismissal()), Some((_, Dismissal::UnfinishedRestore)));
    let is_free = |name: &String| {
        name == LOST_AND_FOUND || name == LOCK || (interrupted && is_restore_file(name))
    };
    match names(path)?.iter().all(is_free) {
        true => Ok(()),
        false => Err(Error::NotEmpty { path: path.to_owned() }),
    }
}

/// Whether `name` is one of the files that restoring a backup creates.
fn is_restore_file(name: &str) -> bool {
    [IDENTITY, LOG, STATE, "state-", CLEAN, backup_blobs::DIRECTORY]
        .iter()
        .any(|own| name.starts_with(own))
}

/// Removes the files that restoring a backup created. Removes `node.json` last: it identifies the directory as an unfinished
/// restore, so an interrupted cleanup can be repeated.
fn clear(path: &Path) -> Result<(), Error> {
    let mut own: Vec<String> =
        names(path)?.into_iter().filter(|name| is_restore_file(name)).collect();
    own.order_by_key(|name| name == IDENTITY);
    own.iter().map(|name| path.join(name)).try_for_each(|file| {
        let removed =
            if file.is_dir() { fs::remove_dir_all(&file) } else { fs::remove_file(&file) };
        removed.map_err(Error::io("remove", &file))
    })
}

fn lock(path: &Path) -> Result<File, Error> {
    let file = path.join(LOCK);
    let mut lock = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&file)
        .map_err(Error::io("open", &file))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while let Err(errno) = flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        if errno != Errno::WOULDBLOCK {
            return Err(Error::io("lock", &file)(errno.into()));
        }
        if Instant::now() < deadline {
            thread::sleep(Duration::from_millis(10));
            continue;
        }
        let mut pid = String::new();
        let _ = lock.read_to_string(&mut pid);
        let pid = match pid.trim() {
            "" => String::from("(unknown pid)"),
            pid => pid.to_owned(),
        };
        return Err(Error::Locked { path: path.to_owned(), pid });
    }
    lock.set_len(0)
        .and_then(|()| write!(lock, "{}", std::process::id()))
        .map_err(Error::io("write", &file))?;
    Ok(lock)
}

fn create_identity(dir: &Path, node_id: u64, is_restore: bool) -> Result<Identity, Error> {
    let home = Some(inode(dir)?);
    let dismissed = is_restore.then(|| UNFINISHED_RESTORE.to_owned());
    let dismissal = is_restore.then_some(Dismissal::UnfinishedRestore);
    let identity =
        Identity { format: FORMAT, node_id, home, dismissed, dismissal, ..Identity::default() };
    write_identity(dir, &identity)?;
    Ok(identity)
}

fn read_identity(path: &Path) -> Result<Option<Identity>, Error> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("read", path)(error)),
    };
    let identity: Identity =
        serde_json::from_slice(&text).map_err(|fault| Error::corrupt(path, fault.to_string()))?;
    if identity.format > FORMAT {
        return Err(Error::Newer {
            path: path.to_owned(),
            found: identity.format.into(),
            known: FORMAT.into(),
        });
    }
    Ok(Some(identity))
}

/// Replaces `node.json` atomically, so that a power failure leaves either the old or the new file.
fn write_identity(dir: &Path, identity: &Identity) -> Result<(), Error> {
    let path = dir.join(IDENTITY);
    let text = serde_json::to_vec_pretty(identity).expect("the identity serializes to JSON");
    drigs_client::durable::replace(&path, &text, 0o644).map_err(Error::io("write", &path))
}
