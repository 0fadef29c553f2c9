//! Gives the checkpoint directory of a task the same absolute path in every attempt, on every worker.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink},
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::agent::staging::plan::{Directories, Plan};
use crate::data::attempt_dir::{
    self, AttemptDir, CHECKPOINTS, DataDir, KEEP, allow_traversal, create_private,
};
use drigs_client::blob::{Layer, Location};
use drigs_core::model::{AttemptId, Millis, TaskId};

/// A directory that every machine has, and every worker can write to.
const SHARED_ROOT: &str = "/var/tmp";
/// The subdirectory of the data directory that is used if [`SHARED_ROOT`] is on another file system, or unusable.
const OWN_ROOT: &str = "tasks";
const PREFIX: &str = "drigs-job-";
/// Name of the link from a [`TaskDir`] to the directory of the attempt that uses it.
const ATTEMPT: &str = "attempt";
const SETUP_FILE: &str = "checkpoint-sync.json";
/// Another process can remove a [`TaskDir`] between its creation and its locking.
const MAX_TRIES: u32 = 5;
/// Number of names that a task has for its directory.
const NAMES: u32 = 16;

/// A directory whose path depends only on the cluster and the task: `/var/tmp/drigs-job-12.0-CLUSTER`. It holds the default
/// checkpoint directory, and a link to the attempt's directory. A task that resumes another takes that task's path, unless it is
/// in use on the machine.
///
/// It is a real directory if `/var/tmp` is on the file system of the data directory, because Lightning resolves links. Otherwise it
/// is a link into the data directory. Workers that share a machine share it, and hold a shared `flock` while they use it. That also
/// keeps `systemd-tmpfiles` from deleting old checkpoints.
pub struct TaskDir {
    path: PathBuf,
    lock: File,
}

/// What the uploader must know about the start of an attempt. Saved to disk to survive a restart, so fields may be added but never
/// changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    pub location: Option<Location>,
    pub task_dir: Option<PathBuf>,
    /// See [`budget`](crate::agent::staging::capture::budget).
    pub budget: Option<u64>,
    /// The path of `$DRIGS_CHECKPOINT_DIR` in the working directory of a resumable job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_dir: Option<PathBuf>,
    #[serde(default)]
    pub has_restored: bool,
    /// The job's time between checkpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<Millis>,
    /// The host path of `$DRIGS_RESULTS_FILE`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub results_file: Option<PathBuf>,
}

impl Setup {
    /// Returns the default if an older worker started the attempt.
    pub fn read(dir: &AttemptDir) -> Setup {
        dir.read_record(SETUP_FILE).unwrap_or_default()
    }

    pub fn write(&self, dir: &Path) -> io::Result<()> {
        create_private(&dir.join(SETUP_FILE))?.write_all(&serde_json::to_vec(self)?)
    }

    /// Records where a job with these directories sees its checkpoints.
    pub fn new(directories: &Directories, task_dir: Option<&TaskDir>, budget: u64) -> Setup {
        let location = directories.checkpoint_dir.clone().map(|path| {
            let resolved = task_dir.and_then(|it| it.resolve(Path::new(&path)));
            let resolved = resolved.map_or(path.clone(), |it| it.to_string_lossy().into_owned());
            Location { path, resolved }
        });
        let task_dir = task_dir.map(|it| it.path.clone());
        let named_dir = directories
            .named_checkpoint_dir
            .as_deref()
            .and_then(|it| drigs_client::blob::relative_path(it).ok());
        Setup { location, task_dir, budget: Some(budget), named_dir, ..Setup::default() }
    }
}

impl TaskDir {
    /// Returns the task's name for its directory, and then those for when a task that resumes it has taken that name.
    pub fn names(cluster: &str, task: TaskId) -> impl Iterator<Item = String> + use<> {
        let name =
            format!("{PREFIX}{task}-{:.10}", blake3::hash(cluster.as_bytes()).to_hex().as_str());
        (1..=NAMES).map(move |it| if it == 1 { name.clone() } else { format!("{name}-{it}") })
    }

    /// Returns the name of the task directory in which `snapshot` was saved, if it was.
    pub fn name_in(snapshot: &Layer) -> Option<String> {
        let path = &snapshot.about.location.as_ref()?.path;
        let is_name = |it: &&str| {
            it.starts_with(PREFIX)
                && it.len() < 100
                && it.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c))
        };
        path.split('/').find(is_name).map(str::to_owned)
    }

    /// Changes a plan whose checkpoint directory is inside the attempt's directory to use a task directory. That has the first of
    /// `names` that no other task is using. Also returns whether the checkpoint directory is new. Blocks.
    pub fn claim(
        names: &[String],
        data: &DataDir,
        attempt: &AttemptDir,
        (plan, directories): (&mut Plan, &mut Directories),
    ) -> io::Result<(TaskDir, bool)> {
        let mut created =
            names.iter().map(|it| TaskDir::create(Path::new(SHARED_ROOT), it, data, attempt));
        let is_taken = |it: &io::Result<TaskDir>| {
            it.as_ref().is_err_and(|it| it.kind() == ErrorKind::ResourceBusy)
        };
        let dir =
            created.find(|it| !is_taken(it)).unwrap_or(Err(ErrorKind::ResourceBusy.into()))?;
        let host = plan.checkpoint_dir.clone().unwrap_or_default();
        let below = host.strip_prefix(attempt.path()).map_err(io::Error::other)?;
        let mut is_new = true;
        let seen = if below == Path::new(CHECKPOINTS) {
            let path = dir.path.join(CHECKPOINTS);
            is_new = create_dir(&path, 0o700)?;
            if let Some(account) = &plan.account {
                chown(&path, Some(account.uid), Some(account.gid))?;
            }
            plan.checkpoint_dir = Some(path.clone());
            path
        } else if dir.is_linked_to(attempt) {
            let files = attempt.files();
            plan.alias = files.file_name().map(|name| dir.path.join(ATTEMPT).join(name));
            dir.path.join(ATTEMPT).join(below)
        } else {
            // The link leads to another node of the gang on this machine.
            host.clone()
        };
        if plan.account.is_some() && !dir.path.canonicalize()?.starts_with(SHARED_ROOT) {
            allow_traversal(data.root())?;
        }
        directories.checkpoint_dir = Some(seen.to_string_lossy().into_owned());
        Ok((dir, is_new))
    }

    pub fn hold(path: &Path) -> io::Result<TaskDir> {
        if !is_ours(path) {
            return Err(ErrorKind::NotFound.into());
        }
        let lock = File::open(path)?;
        lock.lock_shared()?;
        match lock.metadata()?.nlink() > 0 && lock.metadata()?.ino() == fs::metadata(path)?.ino() {
            true => Ok(TaskDir { path: path.to_owned(), lock }),
            false => Err(ErrorKind::NotFound.into()),
        }
    }

    /// Moves the checkpoints into the directory of the finished attempt, whose retention then applies. Where a mount point
    /// prevents that, deletes them if they are uploaded. Leaves a directory that another attempt or node uses to [`sweep`].
    pub fn release(self, attempt: &AttemptDir, is_uploaded: bool) {
        if self.lock.try_lock().is_ok() && self.is_linked_to(attempt) {
            let moved = fs::rename(self.path.join(CHECKPOINTS), attempt.path().join(CHECKPOINTS));
            if is_uploaded || moved.is_ok() {
                remove(&self.path);
            }
        }
    }

    /// Fails with [`ErrorKind::ResourceBusy`] if another task has the name.
    fn create(
        root: &Path,
        name: &str,
        data: &DataDir,
        attempt: &AttemptDir,
    ) -> io::Result<TaskDir> {
        let (shared, own) = (root.join(name), data.root().join(OWN_ROOT).join(name));
        let disk = |path: &Path| fs::metadata(path).map(|it| it.dev()).ok();
        let is_same_attempt = |other: &Path| other.file_name() == attempt.path().file_name();
        let is_other_task = |other: &Path| task_of(other) != task_of(attempt.path());
        let stays = |other: &Path| match is_other_task(other) {
            true => is_needed(other),
            false => is_same_attempt(other) && other.exists(),
        };
        let try_once = || {
            for path in [&shared, &own] {
                remove_unless(path, &stays);
            }
            // If these fail, the job gets the path `own`, and a notice if that differs from its earlier path.
            if disk(root) == disk(data.root()) {
                let _ = create_dir(&shared, 0o711);
            }
            if !is_ours(&shared) {
                create_dir(&data.root().join(OWN_ROOT), 0o711)?;
                create_dir(&own, 0o711)?;
                let _ = symlink(&own, &shared);
            }
            let dir = TaskDir::hold(if is_ours(&shared) { &shared } else { &own })?;
            let link = dir.path.join(ATTEMPT);
            if link.read_link().is_ok_and(|it| !is_same_attempt(&it) && !is_other_task(&it)) {
                fs::remove_file(&link)?;
            }
            match symlink(attempt.path(), &link) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
                Err(_) if is_other_task(&link.read_link()?) => Err(ErrorKind::ResourceBusy.into()),
                Ok(()) | Err(_) => Ok(dir),
            }
        };
        for _ in 1..MAX_TRIES {
            match try_once() {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => return result,
            }
        }
        try_once()
    }

    fn is_linked_to(&self, attempt: &AttemptDir) -> bool {
        self.path.join(ATTEMPT).read_link().is_ok_and(|it| it == attempt.path())
    }

    /// Returns a path below this directory without the worker's links.
    fn resolve(&self, path: &Path) -> Option<PathBuf> {
        let below = path.strip_prefix(&self.path).ok()?;
        Some(match below.strip_prefix(ATTEMPT) {
            Ok(rest) => self.path.join(ATTEMPT).read_link().ok()?.join(rest),
            Err(_) => self.path.canonicalize().ok()?.join(below),
        })
    }
}

/// Removes the task directories of attempts that have ended, unless those are marked [`KEEP`]. Blocks.
pub fn sweep(data: &DataDir) {
    sweep_in(&data.root().join(OWN_ROOT));
    sweep_in(Path::new(SHARED_ROOT));
}

/// Whether the attempt with this directory is running, or has files that are stored nowhere else.
fn is_needed(attempt: &Path) -> bool {
    let data = DataDir::at(attempt.ancestors().nth(2).unwrap_or(attempt));
    let finished = data.finished().join(attempt.file_name().unwrap_or_default());
    attempt.try_exists().unwrap_or(true) || finished.join(KEEP).exists()
}

fn task_of(attempt: &Path) -> Option<TaskId> {
    Some(attempt.file_name()?.to_str()?.parse::<AttemptId>().ok()?.task)
}

fn sweep_in(root: &Path) {
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
            remove_unless(&entry.path(), &is_needed);
            // A link cannot be locked, so only a recent time keeps `systemd-tmpfiles` from deleting it.
            if is_ours(&entry.path()) {
                let _ = set_times(&entry.path(), Timespec { tv_sec: 0, tv_nsec: UTIME_NOW });
            }
        }
    }
}

fn set_times(path: &Path, time: Timespec) -> rustix::io::Result<()> {
    let times = Timestamps { last_access: time, last_modification: time };
    utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)
}

/// Removes a task directory that nobody holds, unless `is_needed` accepts the directory of its attempt.
fn remove_unless(path: &Path, is_needed: &dyn Fn(&Path) -> bool) {
    if !is_ours(path) {
        return;
    }
    match File::open(path) {
        Ok(lock) => {
            if lock.try_lock().is_ok()
                && lock.metadata().is_ok_and(|it| it.nlink() > 0)
                && !path.join(ATTEMPT).read_link().is_ok_and(|it| is_needed(&it))
            {
                remove(path);
            }
        }
        Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() => {
            let _ = fs::remove_file(path);
        }
        Err(_) => {}
    }
}

fn remove(path: &Path) {
    let target = path.read_link().ok();
    let removed = attempt_dir::remove_tree(target.as_deref().unwrap_or(path));
    if let Err(error) = removed.and_then(|()| target.map_or(Ok(()), |_| fs::remove_file(path))) {
        warn!(path = %path.display(), %error, "cannot delete the checkpoint directory of an ended attempt");
    }
}

/// Any user can create a name in [`SHARED_ROOT`], but cannot replace one of the worker's user.
fn is_ours(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|it| it.uid() == geteuid().as_raw() && !it.is_file())
}

/// Returns `false` if the name exists.
fn create_dir(path: &Path, mode: u32) -> io::Result<bool> {
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        created => {
            created.and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))?;
            Ok(true)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "drigs-job-1.0-c";

    fn attempt(data: &DataDir, id: &str) -> AttemptDir {
        let dir = data.attempt(id.parse().unwrap());
        fs::create_dir_all(dir.path()).unwrap();
        dir
    }

    #[test]
    fn each_attempt_gets_an_empty_directory_at_the_same_path() {
        let root = tempfile::tempdir().unwrap();
        let [a, b] = ["a", "b"].map(|it| DataDir::create(&root.path().join(it)).unwrap());
        let first = TaskDir::create(root.path(), NAME, &a, &attempt(&a, "1.0.1")).unwrap();
        fs::create_dir(first.path.join(CHECKPOINTS)).unwrap();
        let peer = TaskDir::create(root.path(), NAME, &b, &attempt(&b, "1.0.1")).unwrap();
        assert!(peer.path.join(CHECKPOINTS).exists(), "the nodes of a gang share it");
        // A concurrent test may have forked with these descriptors open.
        [first, peer].into_iter().for_each(|it| it.lock.unlock().unwrap());
        sweep_in(root.path());
        assert!(root.path().join(NAME).exists(), "the job runs while its worker restarts");

        let next = attempt(&b, "1.0.2");
        let second = TaskDir::create(root.path(), NAME, &b, &next).unwrap();
        assert_eq!(second.path, root.path().join(NAME));
        assert!(create_dir(&second.path.join(CHECKPOINTS), 0o700).unwrap());
        second.release(&next, true);
        assert!(next.path().join(CHECKPOINTS).exists() && !root.path().join(NAME).exists());
    }

    #[test]
    fn another_task_gets_the_path_only_after_its_user_has_ended() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::create(&root.path().join("data")).unwrap();
        let create = |id| TaskDir::create(root.path(), NAME, &data, &attempt(&data, id));
        let first = create("1.0.1").unwrap();
        fs::write(first.path.join("saved"), "").unwrap();
        for _ in ["locked", "the worker restarts"] {
            assert_eq!(create("2.0.1").err().unwrap().kind(), ErrorKind::ResourceBusy);
            assert!(first.path.join("saved").exists());
            first.lock.unlock().unwrap();
        }
        data.settle("1.0.1".parse().unwrap()).unwrap();
        // A concurrent test may have forked with the refused attempt's descriptor open.
        let second = std::iter::repeat_with(|| create("2.0.1")).take(100_000).flatten().next();
        assert!(!second.unwrap().path.join("saved").exists());
    }

    #[test]
    fn without_a_shared_root_the_data_directory_is_used_and_swept() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::create(&root.path().join("data")).unwrap();
        let dir = TaskDir::create(&root.path().join("none"), NAME, &data, &attempt(&data, "1.0.1"));
        let TaskDir { path, lock } = dir.unwrap();
        assert_eq!(path, data.root().join(OWN_ROOT).join(NAME));
        data.settle("1.0.1".parse().unwrap()).unwrap();
        sweep_in(path.parent().unwrap());
        assert!(path.exists(), "it is locked");
        lock.unlock().unwrap();
        sweep_in(path.parent().unwrap());
        assert!(!path.exists());
    }

    #[test]
    fn the_link_to_a_directory_in_use_does_not_age() {
        let root = tempfile::tempdir().unwrap();
        let (dir, link) = (root.path().join("elsewhere"), root.path().join(NAME));
        fs::create_dir(&dir).and_then(|()| symlink(&dir, &link)).unwrap();
        let _held = TaskDir::hold(&link).unwrap();
        set_times(&link, Timespec { tv_sec: 1, tv_nsec: 0 }).unwrap();
        sweep_in(root.path());
        assert!(link.symlink_metadata().unwrap().mtime() > 1);
    }

    #[test]
    fn the_stored_form_is_stable() {
        let golden = r#"{"location":{"path":"/a","resolved":"/b"},"task_dir":"/t","budget":5,"restored":["step-1"]}"#;
        let setup: Setup = serde_json::from_str(golden).unwrap();
        assert_eq!((setup.budget, setup.task_dir), (Some(5), Some("/t".into())));
        assert_eq!(setup.location.unwrap().resolved, "/b");
    }
}
