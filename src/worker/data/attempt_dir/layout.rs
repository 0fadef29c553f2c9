//! Reads and writes the files in an attempt's directory.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Serialize, de::DeserializeOwned};

use super::files::{self, FILES, JobFiles};
use super::orphans;
use super::{Claim, Ended, Exit, Intent, Launch, Prepared, Tree};
use crate::system::clock::{BootTime, wall_clock};
use crate::system::files::create_private;
use crate::system::process::Process;
use drigs_core::model::Millis;

/// Name of the subdirectory of an attempt's directory that holds its checkpoints if they have no other location on the host.
pub const CHECKPOINTS: &str = "checkpoints";
const OUTPUT: &str = "output";
const TIME_LIMIT: &str = "time_limit.json";
const PRIOR_CPU_TIME: &str = "prior_cpu_time.json";
/// Time allowed for a job's shim to create `shim.json` in a new attempt's directory, which normally takes milliseconds. If the file
/// is still missing after that, it may have been deleted, so the worker searches `/proc` for the job.
const CLAIM_DELAY: Millis = Millis::from_secs(5);

/// The directory that holds one attempt's start settings, output and exit status.
#[derive(Clone, Debug)]
pub struct AttemptDir {
    path: PathBuf,
}

/// An attempt's exit status that has been written to a file, but not yet synced to disk.
#[derive(Debug)]
pub struct Unsynced {
    file: File,
    directory: File,
}

/// An attempt's state according to its directory and the process table.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "boxing `Exit` would change a released type")]
pub enum Status {
    /// No shim has taken ownership of the attempt yet, but a start may be in progress.
    Unclaimed,
    /// The worker cancelled the attempt before a shim took ownership of it, so it can never start.
    Void,
    /// The attempt's shim is alive. `main` is the job's main process, once it has started.
    Running {
        shim: Process,
        main: Option<Process>,
    },
    /// The attempt's shim died without recording a final result.
    SupervisorLost {
        main: Option<Process>,
    },
    /// The machine has rebooted since the attempt was created.
    Rebooted,
    Ended(Exit),
}

impl Unsynced {
    pub fn sync(self) -> io::Result<()> {
        self.file.sync_all()?;
        self.directory.sync_all()
    }
}

impl AttemptDir {
    pub(crate) fn at(path: PathBuf) -> Self {
        AttemptDir { path }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn output(&self) -> PathBuf {
        self.path.join(OUTPUT)
    }

    /// Returns the output file of one rank of a distributed job, or of a single-process job if `rank` is `None`.
    pub fn output_of(&self, rank: Option<u32>) -> PathBuf {
        rank.map_or_else(|| self.output(), |rank| self.path.join(format!("{OUTPUT}-{rank}")))
    }

    /// Returns the working directory of a job submitted with `--files`.
    pub fn files(&self) -> PathBuf {
        self.path.join(FILES)
    }

    /// Returns the directories in this one to which the job itself has written: its working directory and its checkpoints.
    pub(crate) fn own_dirs(&self) -> impl Iterator<Item = PathBuf> + use<> {
        [self.files(), self.path.join(CHECKPOINTS)].into_iter().filter(|it| it.exists())
    }

    /// Returns the output files of all of the attempt's processes.
    pub fn outputs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let is_output = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            name.starts_with(OUTPUT.as_bytes()) && path.extension().is_none()
        };
        entries.map(|entry| entry.path()).filter(is_output).collect()
    }

    /// Appends a message for the user to the job's output, with the prefix `drigs: `.
    pub fn append_notice(&self, text: &str) -> io::Result<()> {
        let output = self.outputs().into_iter().min().ok_or(ErrorKind::NotFound)?;
        let mut file = OpenOptions::new().append(true).open(output)?;
        let line = format!("drigs: {text}\n");
        let _ = crate::data::relay::append_notice(&self.path, &line);
        file.write_all(line.as_bytes())
    }

    /// An empty file that is created just before a job with checkpoints gets its stop signal, and removed if the job must be killed. What
    /// changed after it was written by a process that handled the signal.
    pub fn stop_marker(&self) -> PathBuf {
        self.path.join("signalled")
    }

    /// Creates the attempt's directory, with any uploaded files and with `launch.json`, which says how to start the job. Returns
    /// `false`, and changes nothing, if the directory exists.
    pub fn create(&self, launch: Launch, boot_id: &str) -> io::Result<bool> {
        match DirBuilder::new().mode(0o700).create(&self.path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(false),
            other => other?,
        }
        let job_files = launch.files.clone();
        let prepared =
            Prepared { boot_id: boot_id.to_owned(), prepared_at: BootTime::now(), launch };
        // Write the launch record last: an attempt without one counts as never started.
        let unpacked = job_files.map_or(Ok(()), |job_files| self.unpack(&job_files));
        let written = unpacked
            .and_then(|()| new_file(&self.path.join("launch.json")))
            .and_then(|mut file| file.write_all(&to_json(&prepared)));
        match written {
            Ok(()) => Ok(true),
            Err(error) => {
                crate::system::tree::remove(&self.path)?;
                Err(error)
            }
        }
    }

    /// Turns the temporary directory `draft`, which holds the job's downloaded data, into the attempt's directory. Writes the job's
    /// start settings to `launch.json` in it, then renames it. Fails if the attempt already has a directory that is not empty.
    pub(crate) fn create_from(
        &self,
        draft: &Path,
        launch: Launch,
        boot_id: &str,
    ) -> io::Result<()> {
        let prepared =
            Prepared { boot_id: boot_id.to_owned(), prepared_at: BootTime::now(), launch };
        new_file(&draft.join("launch.json"))?.write_all(&to_json(&prepared))?;
        fs::rename(draft, &self.path)
    }

    fn unpack(&self, job_files: &JobFiles) -> io::Result<()> {
        let Some(packed) = &job_files.files.packed else { return Ok(()) };
        files::unpack(packed, &self.files())?;
        let Some(owner) = &job_files.owner else { return Ok(()) };
        files::chown_recursive(&self.files(), owner)?;
        // The job must traverse the attempt's directory, `attempts/` and the data directory.
        self.path.ancestors().take(3).try_for_each(files::allow_traversal)
    }

    /// Reads the settings for starting the job from `launch.json`. If the file is unreadable or incomplete, the job cannot be
    /// started from it.
    pub fn prepared(&self) -> io::Result<Prepared> {
        Ok(serde_json::from_slice(&fs::read(self.path.join("launch.json"))?)?)
    }

    /// Removes the exported variables from the record of an attempt that has ended, because they are kept only encrypted.
    pub(crate) fn forget_exports(&self) -> io::Result<()> {
        let mut prepared = self.prepared()?;
        let exported = std::mem::take(&mut prepared.launch.scratch.exported);
        prepared.launch.env.retain(|name, _| !exported.contains(name));
        if exported.is_empty() {
            return Ok(());
        }
        self.replace("launch.json", &prepared, Some(self.prepared_at()?)).map(drop)
    }

    /// Returns when the attempt's files were in place, by the clock that dates them.
    pub(crate) fn prepared_at(&self) -> io::Result<SystemTime> {
        self.path.join("launch.json").metadata()?.modified()
    }

    /// Takes exclusive ownership of the attempt by creating its claim file, `shim.json`. Returns the open file, or `None` if
    /// another process created it first.
    pub fn claim(&self, claim: &Claim) -> io::Result<Option<File>> {
        let temp = self.path.join(format!("shim.json.{}", std::process::id()));
        let mut file = new_file(&temp)?;
        let linked = write_line(&mut file, claim)
            .and_then(|()| fs::hard_link(&temp, self.path.join("shim.json")));
        fs::remove_file(&temp)?;
        match linked {
            Ok(()) => Ok(Some(file)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads the claim file, `shim.json`. Returns which process owns the attempt, and the job's main process if it has started.
    ///
    /// # Errors
    /// The claim cannot be read; [`ErrorKind::InvalidData`] if it is corrupt.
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

    /// Replaces the JSON file `name` in the attempt's directory, without syncing it to disk.
    pub(crate) fn write_record(&self, name: &str, record: &impl Serialize) -> io::Result<()> {
        self.replace(name, record, None).map(drop)
    }

    /// Reads the JSON file `name` in the attempt's directory. An incomplete file counts as missing.
    pub(crate) fn read_record<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&fs::read(self.path.join(name)).ok()?).ok()
    }

    /// Writes a request to stop the attempt to `intent.json`. On a full disk, appends the request to the existing file `shim.json`
    /// instead, whose disk block is already allocated.
    pub fn write_intent(&self, intent: &Intent) -> io::Result<()> {
        match self.replace("intent.json", intent, None) {
            Err(error) if is_full(&error) => self.append_to_claim(intent).map(drop),
            written => written.map(drop),
        }
    }

    /// Reads the request to stop the attempt from `intent.json`, or from `shim.json`, where it is written when the disk is full. If
    /// both files hold a request, returns the one with the shorter time until SIGKILL.
    pub fn intent(&self) -> Option<Intent> {
        let file: Option<Intent> = self.read_record("intent.json");
        [file, self.read_from_claim()].into_iter().flatten().min_by_key(Intent::timeout)
    }

    /// Whether the agent has requested that the attempt be killed without a grace period.
    pub(crate) fn must_be_killed(&self) -> bool {
        self.intent().is_some_and(|intent| intent.timeout() == Millis(0))
    }

    /// Writes a new time limit for the attempt, which overrides the one that it started with. `None` means no limit.
    pub(crate) fn write_time_limit(&self, limit: Option<Millis>) -> io::Result<()> {
        self.write_record(TIME_LIMIT, &limit)
    }

    /// Reads the attempt's updated time limit. Returns `None` if the limit was never updated, and `Some(None)` if it was removed.
    pub(crate) fn time_limit(&self) -> Option<Option<Millis>> {
        self.read_record(TIME_LIMIT)
    }

    /// Records the CPU time of the earlier attempts of a reused shim, which the kernel includes in that of the shim's children.
    pub(crate) fn write_prior_cpu_time(&self, time: Millis) -> io::Result<()> {
        self.write_record(PRIOR_CPU_TIME, &time)
    }

    pub(crate) fn prior_cpu_time(&self) -> Millis {
        self.read_record(PRIOR_CPU_TIME).unwrap_or(Millis(0))
    }

    /// Writes how the attempt ended to `exit.json`, and syncs it to disk. A temporary file is renamed into place before the sync,
    /// so that common file systems need only one journal commit.
    pub fn write_exit(&self, exit: &Exit) -> io::Result<()> {
        self.publish_exit(exit)?.sync()
    }

    /// Writes how the attempt ended to `exit.json`. Other processes can read it at once, but it survives a power failure only after
    /// [`Unsynced::sync`].
    ///
    /// If the disk is full and the result is final, appends it to the existing file `shim.json` instead. That needs no new disk
    /// block.
    pub fn publish_exit(&self, exit: &Exit) -> io::Result<Unsynced> {
        let directory = File::open(&self.path)?;
        let file = match self.replace("exit.json", exit, None) {
            Err(error) if is_full(&error) && exit.is_final() => {
                self.append_to_claim(&Exit { tail: None, results: None, ..exit.clone() })?
            }
            written => written?,
        };
        Ok(Unsynced { file, directory })
    }

    /// Syncs the record of [`publish_exit`](Self::publish_exit), unless the directory has moved to `finished/`.
    pub(crate) fn sync_exit(&self) -> io::Result<()> {
        ["exit.json", "shim.json", "."].iter().try_for_each(|it| {
            match File::open(self.path.join(it)) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                opened => opened?.sync_all(),
            }
        })
    }

    pub(super) fn append_to_claim(&self, record: &impl Serialize) -> io::Result<File> {
        let mut claim = OpenOptions::new().append(true).open(self.path.join("shim.json"))?;
        // Start with a newline, in case the previous line was truncated.
        claim.write_all(&[b"\n", to_json(record).as_slice(), b"\n"].concat())?;
        Ok(claim)
    }

    /// Reads the last record of type `T` from `shim.json`. When the disk is too full for a new file, stop requests and exit
    /// statuses are appended to that file, one JSON line each. The two are told apart by parsing: neither is valid as the other.
    fn read_from_claim<T: DeserializeOwned>(&self) -> Option<T> {
        let claim = fs::read_to_string(self.path.join("shim.json")).ok()?;
        claim.lines().rev().find_map(|line| serde_json::from_str(line).ok())
    }

    /// Reads how the attempt ended, if that has been recorded. A record truncated by a power failure counts as missing.
    pub fn exit(&self) -> Option<Exit> {
        let written: Option<Exit> = self.read_record("exit.json");
        if written.as_ref().is_some_and(Exit::is_final) {
            return written;
        }
        self.read_from_claim().or(written)
    }

    /// Returns the attempt's state. An attempt whose ownership file, `shim.json`, is corrupt may have run, so it is never started
    /// again.
    ///
    /// # Errors
    /// `shim.json` exists but cannot be read.
    pub fn status(&self, boot_id: &str) -> io::Result<Status> {
        if let Some(exit) = self.exit().filter(Exit::is_final) {
            return Ok(Status::Ended(exit));
        }
        let (claim, main) = match self.claimed() {
            Ok(Some(claimed)) => claimed,
            Ok(None) => return Ok(self.unclaimed(boot_id)),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                return Ok(Status::SupervisorLost { main: None });
            }
            Err(error) => return Err(with_path(&self.path, &error)),
        };
        if claim.boot_id != boot_id {
            return Ok(Status::Rebooted);
        }
        let Some(shim) = claim.shim else { return Ok(Status::Void) };
        if shim.is_alive() {
            return Ok(Status::Running { shim, main });
        }
        // The shim may have written its result and exited since the first check.
        Ok(match self.exit().filter(Exit::is_final) {
            Some(exit) => Status::Ended(exit),
            None => Status::SupervisorLost { main },
        })
    }

    /// Returns the state of an attempt whose `shim.json` is missing. That file is created before the job starts, so normally the
    /// job has not started. In case the file was deleted, this also looks for the job's processes.
    fn unclaimed(&self, boot_id: &str) -> Status {
        let Ok(prepared) = self.prepared() else { return Status::Unclaimed };
        if prepared.boot_id != boot_id {
            return Status::Rebooted;
        }
        let age = BootTime::now().since(prepared.prepared_at);
        match age > CLAIM_DELAY && orphans::any(&prepared) {
            true => Status::SupervisorLost { main: None },
            false => Status::Unclaimed,
        }
    }

    /// Prevents the attempt from ever starting. A shim starts the job only if it is the first to create `shim.json`, so this
    /// creates the file before it can. Returns `false` if the file exists.
    pub fn void(&self, boot_id: &str) -> io::Result<bool> {
        let claim = Claim { boot_id: boot_id.to_owned(), shim: None };
        match self.claim(&claim) {
            Err(error) if is_full(&error) => self.void_on_full_disk(),
            claimed => Ok(claimed?.is_some()),
        }
    }

    /// Cancels an attempt that has not started, without using any disk space. A job starts only if its `shim.json` does not exist
    /// yet, so this creates that file as a hard link to another one. Returns `false` if the file already exists.
    fn void_on_full_disk(&self) -> io::Result<bool> {
        match fs::hard_link(self.path.join("launch.json"), self.path.join("shim.json")) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes the attempt's final result to `exit.json` in place of its shim, which is no longer alive. Keeps any exit status that
    /// the shim already recorded.
    pub fn conclude(&self, ended: Ended, survivors: Vec<i32>) -> io::Result<Exit> {
        if let Ok(Prepared { launch, .. }) = self.prepared() {
            // Leftover temporary files must not prevent recording the result.
            let _ = launch.steps.map(|it| it.dir.remove());
            let _ = launch.scratch.project.map(|it| it.close_parent(&self.path));
        }
        let mut exit = self.exit().unwrap_or_else(|| Exit::at_once(ended, wall_clock()));
        exit.tree = if survivors.is_empty() { Tree::Empty } else { Tree::Unkillable(survivors) };
        self.write_exit(&exit)?;
        Ok(exit)
    }

    fn replace(
        &self,
        name: &str,
        value: &impl Serialize,
        time: Option<SystemTime>,
    ) -> io::Result<File> {
        let temp = self.path.join(format!("{name}.{}", std::process::id()));
        let write = || {
            let mut file = create_private(&temp)?;
            file.write_all(&to_json(value))?;
            time.map_or(Ok(()), |it| file.set_modified(it))?;
            fs::rename(&temp, self.path.join(name))?;
            Ok(file)
        };
        write().inspect_err(|_| {
            // Free the space of the partial file.
            let _ = fs::remove_file(&temp);
        })
    }
}

/// Whether `error` means that the disk or the quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Appends a JSON line with a single write, so that readers never see part of it.
pub fn write_line(file: &mut File, value: &impl Serialize) -> io::Result<()> {
    let mut line = to_json(value);
    line.push(b'\n');
    file.write_all(&line)
}

pub(super) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    match error.get_ref() {
        // The error already includes a path.
        Some(_) => io::Error::new(error.kind(), error.to_string()),
        None => io::Error::new(error.kind(), format!("{}: {error}", path.display())),
    }
}

fn new_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("attempt records have only string keys")
}
