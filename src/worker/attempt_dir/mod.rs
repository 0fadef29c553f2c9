//! What is known of attempts on this machine's disk. Agent, launcher and shims may each die at any moment; this is what
//! the others go by.
//!
//! ```text
//! DIR/                      the worker's data directory (0700)
//!   contact                 when a leader was last known to listen
//!   agent.sock              here shims tell the agent that something happened
//!   launcher.sock .log      the process that forks shims
//!   attempts/12.0.1/        one per attempt that the controllers have not settled yet
//!     launch.json           by the agent, before the start: what to run
//!     shim.json             by the shim, once and for all: who supervises; then: who runs; on a full disk: what
//!                           else the two files below would say
//!     intent.json           by the agent, before it signals the shim: why to stop, and how soon
//!     files/                by the agent: what the job has brought with it, and where it runs then
//!     output                by the shim: the job's stdout and stderr; output-3 for rank 3 of a distributed job
//!     output.head           by the shim: the beginning of an output that exceeded its limit
//!     exit.json             by the shim: how it ended, and what is left of its tree
//!   finished/12.0.1/        settled; kept for a while for its output
//! ```
//!
//! `shim.json` is the claim: it is made by `link(2)`, which one process alone can win. So an attempt never gets two
//! shims, however often its start is asked for, and an agent that finds an unclaimed attempt after a crash can claim it
//! itself ("void") and be sure that a start still under way will come to nothing.

mod files;
mod record;
mod retention;
mod scan;

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, ErrorKind, Write},
    os::{
        fd::AsRawFd,
        unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    },
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use serde::{Serialize, de::DeserializeOwned};

pub use self::{
    files::Brought,
    record::{
        Claim, Ended, Exit, Held, Hooks, Intent, Launch, Portion, Prepared, Rank, RankEnd,
        StopCause, Stopped, Tree,
    },
    retention::{Retention, prune},
    scan::{Found, FoundState, Status, scan},
};
use crate::{
    model::AttemptId,
    worker::{clock::BootTime, process::Process},
};

const OUTPUT: &str = "output";
const FILES: &str = "files";
const PROBE: usize = 1 << 18;

#[derive(Clone, Debug)]
pub struct DataDir {
    root: PathBuf,
}

/// The directory of one attempt.
#[derive(Clone, Debug)]
pub struct AttemptDir {
    path: PathBuf,
}

/// A record that was written and may not be on the disk yet.
#[derive(Debug)]
pub struct Unsynced {
    file: File,
    directory: File,
}

/// A path to a socket in a directory whose own path may be too long for a socket's address.
#[derive(Debug)]
pub struct SocketPath {
    _directory: File,
    path: PathBuf,
}

impl DataDir {
    /// Names a directory that exists already.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        DataDir { root: root.into() }
    }

    /// Whether a worker has used `root` before.
    ///
    /// # Errors
    /// It cannot be looked at.
    pub fn exists(root: &Path) -> io::Result<bool> {
        Ok(root.join("attempts").try_exists()? || root.join("worker.json").try_exists()?)
    }

    /// For an operator, who may stand elsewhere than the worker did.
    ///
    /// # Errors
    /// It is no worker's, or it cannot be looked at.
    pub fn must_exist(root: &Path) -> anyhow::Result<()> {
        let path = root.display();
        let exists = DataDir::exists(root).with_context(|| format!("cannot look at {path}"))?;
        ensure!(exists, "{path} is not a worker's data directory: name that one with --data-dir");
        Ok(())
    }

    /// Makes the directory and what it needs, for the own user only.
    ///
    /// # Errors
    /// Something of it cannot be made; or it holds other things, and is left as it is.
    pub fn create(root: &Path) -> io::Result<Self> {
        if !is_empty(root)? && !DataDir::exists(root)? {
            return Err(io::Error::other("it is not empty, and not a worker's data directory"));
        }
        let mut builder = DirBuilder::new();
        // Others may have to pass what lies above, and until the end of this nothing is in it.
        let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let missing: Vec<&Path> = root.ancestors().take_while(is_missing).collect();
        builder.recursive(true).mode(0o711).create(root)?;
        // The umask may have removed the search permission.
        missing.into_iter().try_for_each(files::let_pass)?;
        builder.mode(0o700);
        let dir = DataDir { root: root.canonicalize()? };
        // Whoever was let through to the files of his job may still need them.
        let attempts = fs::metadata(dir.attempts());
        let passable = attempts.map_or(0, |attempts| attempts.permissions().mode() & 0o011);
        fs::set_permissions(root, Permissions::from_mode(0o700 | passable))?;
        builder.create(dir.attempts())?;
        builder.create(dir.finished())?;
        Ok(dir)
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn attempts(&self) -> PathBuf {
        self.root.join("attempts")
    }

    pub fn finished(&self) -> PathBuf {
        self.root.join("finished")
    }

    pub fn attempt(&self, attempt: AttemptId) -> AttemptDir {
        AttemptDir { path: self.attempts().join(attempt.to_string()) }
    }

    /// The directory of an attempt that may be settled already; `None` when nothing is left of it.
    pub fn find(&self, attempt: AttemptId) -> Option<AttemptDir> {
        let places = [self.attempts(), self.finished()];
        let mut paths = places.iter().map(|place| place.join(attempt.to_string()));
        paths.find(|path| path.is_dir()).map(|path| AttemptDir { path })
    }

    /// Puts an attempt aside that the controllers have settled. Its output stays until [`prune`] takes it.
    ///
    /// # Errors
    /// It cannot be moved; that it is gone already is no error.
    pub fn settle(&self, attempt: AttemptId) -> io::Result<()> {
        let (from, to) = (self.attempt(attempt).path, self.finished().join(attempt.to_string()));
        match fs::rename(&from, &to) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                fs::remove_dir_all(&to)?;
                fs::rename(&from, &to)
            }
            other => other,
        }
    }

    /// Whether attempts could be written here: more than one takes, so that it is not found full again by the next.
    ///
    /// # Errors
    /// They could not.
    pub fn probe(&self) -> io::Result<()> {
        let path = self.attempts().join("probe");
        let written = File::create(&path).and_then(|mut file| file.write_all(&[0; PROBE]));
        let removed = fs::remove_file(&path);
        written.and(removed)
    }

    /// # Errors
    /// The directory cannot be opened.
    pub fn socket(&self, name: &str) -> io::Result<SocketPath> {
        let directory = File::open(&self.root)?;
        let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()));
        Ok(SocketPath { _directory: directory, path })
    }
}

/// Whether nothing is there yet, or only what a fresh filesystem has.
fn is_empty(root: &Path) -> io::Result<bool> {
    let mut entries = match fs::read_dir(root) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        entries => entries?,
    };
    Ok(entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
}

impl Unsynced {
    /// # Errors
    /// The disk does not take it.
    pub fn sync(self) -> io::Result<()> {
        self.file.sync_all()?;
        self.directory.sync_all()
    }
}

impl AsRef<Path> for SocketPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl AttemptDir {
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn output(&self) -> PathBuf {
        self.path.join(OUTPUT)
    }

    /// What one rank of a distributed job prints; without a rank, what any other job does.
    pub fn output_of(&self, rank: Option<u32>) -> PathBuf {
        rank.map_or_else(|| self.output(), |rank| self.path.join(format!("{OUTPUT}-{rank}")))
    }

    /// Where a job runs that has brought files with it.
    pub fn files(&self) -> PathBuf {
        self.path.join(FILES)
    }

    /// Whatever its processes print to.
    pub fn outputs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let is_output = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            name.starts_with(OUTPUT.as_bytes()) && path.extension().is_none()
        };
        entries.map(|entry| entry.path()).filter(is_output).collect()
    }

    /// Says something among what it prints itself.
    ///
    /// # Errors
    /// It has no output, or that cannot be written.
    pub fn remark(&self, text: &str) -> io::Result<()> {
        let output = self.outputs().into_iter().min().ok_or(ErrorKind::NotFound)?;
        let mut file = OpenOptions::new().append(true).open(output)?;
        file.write_all(format!("drigs: {text}\n").as_bytes())
    }

    /// Makes the directory ready to be launched from; `false` when it exists already and nothing was done.
    ///
    /// # Errors
    /// It cannot be made or written.
    pub fn create(&self, launch: Launch, boot_id: &str) -> io::Result<bool> {
        match DirBuilder::new().mode(0o700).create(&self.path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(false),
            other => other?,
        }
        let brought = launch.files.clone();
        let prepared =
            Prepared { boot_id: boot_id.to_owned(), prepared_at: BootTime::now(), launch };
        // What has no record never started, so that comes last.
        let unpacked = brought.map_or(Ok(()), |brought| self.unpack(&brought));
        let written = unpacked
            .and_then(|()| new_file(&self.path.join("launch.json")))
            .and_then(|mut file| file.write_all(&to_json(&prepared)));
        match written {
            Ok(()) => Ok(true),
            Err(error) => {
                fs::remove_dir_all(&self.path)?;
                Err(error)
            }
        }
    }

    fn unpack(&self, brought: &Brought) -> io::Result<()> {
        let Some(packed) = &brought.files.packed else { return Ok(()) };
        files::unpack(packed, &self.files())?;
        let Some(owner) = &brought.owner else { return Ok(()) };
        files::give(&self.files(), owner)?;
        // The attempt's own, that of all attempts, and the worker's.
        self.path.ancestors().take(3).try_for_each(files::let_pass)
    }

    /// # Errors
    /// It cannot be read, or is incomplete: then nothing can have been launched from it.
    pub fn prepared(&self) -> io::Result<Prepared> {
        Ok(serde_json::from_slice(&fs::read(self.path.join("launch.json"))?)?)
    }

    /// Becomes the one supervisor of this attempt; `None` when there is, or was, another.
    ///
    /// # Errors
    /// The claim cannot be written.
    pub fn claim(&self, claim: &Claim) -> io::Result<Option<File>> {
        let draft = self.path.join(format!("shim.json.{}", std::process::id()));
        let mut file = new_file(&draft)?;
        let linked = write_line(&mut file, claim)
            .and_then(|()| fs::hard_link(&draft, self.path.join("shim.json")));
        fs::remove_file(&draft)?;
        match linked {
            Ok(()) => Ok(Some(file)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Who has claimed this attempt, and the job's main process once it runs.
    ///
    /// # Errors
    /// The claim cannot be read; [`ErrorKind::InvalidData`] where it is damaged.
    pub fn claimed(&self) -> io::Result<Option<(Claim, Option<Process>)>> {
        let text = match fs::read_to_string(self.path.join("shim.json")) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => other?,
        };
        let mut lines = text.lines();
        let first = lines.next().unwrap_or_default();
        let voided = |prepared: Prepared| Claim { boot_id: prepared.boot_id, shim: None };
        let claim = serde_json::from_str(first)
            .or_else(|error| serde_json::from_str(first).map(voided).map_err(|_| error))
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        let main = lines.find_map(|line| serde_json::from_str(line).ok());
        Ok(Some((claim, main)))
    }

    /// On a disk without room for another file it goes behind the claim, as [the last word](Self::publish_exit) does.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write_intent(&self, intent: &Intent) -> io::Result<()> {
        match self.replace("intent.json", intent) {
            Err(error) if is_full(&error) => self.append_to_claim(intent).map(drop),
            written => written.map(drop),
        }
    }

    /// Of two, the one with less patience: it came later.
    pub fn intent(&self) -> Option<Intent> {
        let file: Option<Intent> = read_complete(&self.path.join("intent.json"));
        [file, self.behind_the_claim()].into_iter().flatten().min_by_key(Intent::patience)
    }

    /// Returns once the record would survive a loss of power. The rename comes first, so that on common filesystems one
    /// commit carries both.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write_exit(&self, exit: &Exit) -> io::Result<()> {
        self.publish_exit(exit)?.sync()
    }

    /// For all to see, but lost with the machine's power until it is [synced](Unsynced::sync). On a disk without room for
    /// another file, the last word goes where there is room always: behind the claim, whose block has space for it.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn publish_exit(&self, exit: &Exit) -> io::Result<Unsynced> {
        let directory = File::open(&self.path)?;
        let file = match self.replace("exit.json", exit) {
            Err(error) if is_full(&error) && exit.is_final() => {
                self.append_to_claim(&Exit { tail: None, ..exit.clone() })?
            }
            written => written?,
        };
        Ok(Unsynced { file, directory })
    }

    fn append_to_claim(&self, record: &impl Serialize) -> io::Result<File> {
        let mut claim = OpenOptions::new().append(true).open(self.path.join("shim.json"))?;
        // Begun with a line's end, in case the line before was cut short.
        claim.write_all(&[b"\n", to_json(record).as_slice(), b"\n"].concat())?;
        Ok(claim)
    }

    /// The last of its kind; kinds differ in their fields.
    fn behind_the_claim<T: DeserializeOwned>(&self) -> Option<T> {
        let claim = fs::read_to_string(self.path.join("shim.json")).ok()?;
        claim.lines().rev().find_map(|line| serde_json::from_str(line).ok())
    }

    /// A record cut short by a loss of power counts as none.
    pub fn exit(&self) -> Option<Exit> {
        let written: Option<Exit> = read_complete(&self.path.join("exit.json"));
        if written.as_ref().is_some_and(Exit::is_final) {
            return written;
        }
        self.behind_the_claim().or(written)
    }

    fn replace(&self, name: &str, value: &impl Serialize) -> io::Result<File> {
        let draft = self.path.join(format!("{name}.{}", std::process::id()));
        let write = || {
            let mut file = create_private(&draft)?;
            file.write_all(&to_json(value))?;
            fs::rename(&draft, self.path.join(name))?;
            Ok(file)
        };
        write().inspect_err(|_| {
            // What little it took is room again.
            let _ = fs::remove_file(&draft);
        })
    }
}

/// Whether there was no room, which may be there again later.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Appends one line in one write, so that a reader sees all of it or nothing.
///
/// # Errors
/// It cannot be written.
pub fn write_line(file: &mut File, value: &impl Serialize) -> io::Result<()> {
    let mut line = to_json(value);
    line.push(b'\n');
    file.write_all(&line)
}

/// For the own user only: others may be let through to the directory that it is in.
///
/// # Errors
/// It cannot be made.
pub fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

fn new_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("our records have string keys only")
}

fn read_complete<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

#[cfg(test)]
mod tests;
