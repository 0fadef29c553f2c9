//! Settings and files for a job that starts steps: commands that run inside the job's allocation, as with Slurm's `srun`. The
//! worker gives such a job this directory:
//!
//! ```text
//! runtime/          in the attempt's directory, or in /tmp if the job's user cannot reach that
//!   tmp/            DRIGS_TMPDIR, which belongs to the job's user
//!   client/drigs    DRIGS_PROGRAM, if the job cannot run the worker's program directly
//!   client/ca.pem   DRIGS_TLS_CA
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, linkat};
use serde::{Deserialize, Serialize};

use crate::system::account::Account;

/// The variable that holds the job's access token.
pub const TOKEN: &str = "DRIGS_TOKEN";
pub const CONTROLLERS: &str = "DRIGS_CONTROLLERS";
pub const TLS: &str = "DRIGS_TLS";
pub const TLS_CA: &str = "DRIGS_TLS_CA";
pub const PROXY: &str = "DRIGS_PROXY";
/// The variables with which a job connects to its cluster.
pub const CONNECTION: [&str; 5] = [TOKEN, CONTROLLERS, TLS, TLS_CA, PROXY];

/// The subdirectory of a [`RuntimeDir`] that belongs to the job's user.
pub const TMP: &str = "tmp";
/// The subdirectory of a [`RuntimeDir`] that the job can only read.
pub const CLIENT: &str = "client";
pub const PROGRAM: &str = "client/drigs";
pub const CA: &str = "client/ca.pem";

/// The additions to a job's command, environment and container mounts that let it start [steps](drigs_core::model::Steps).
#[derive(Clone, Debug)]
pub struct StepSetup {
    /// A wrapper program and its arguments, which are put in front of the job's command.
    pub wrapper: Vec<String>,
    pub env: BTreeMap<String, String>,
    /// Additional bind mounts of a container, from host path to container path.
    pub volumes: BTreeMap<String, String>,
    pub settings: StepSettings,
}

/// The settings with which a job's shim runs the job's [steps](drigs_core::model::Steps).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepSettings {
    /// The number of words in the command line that precede the job's own command.
    pub wrapper_len: usize,
    /// Whether the signal that requests a checkpoint is sent to the job's running steps (`srun` commands) instead of to its main
    /// command.
    pub signal_steps: bool,
    /// Whether this node only stands by to run steps (`srun` commands), while the job's command runs on another node. The main
    /// process here is then an idle placeholder that keeps the allocation.
    pub is_standby: bool,
    pub dir: RuntimeDir,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<JobLabel>,
}

/// How messages in a batch script's output name the job and its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobLabel {
    /// The task's [own job id](drigs_core::model::JobSpec::task_number).
    pub number: u64,
    pub worker: String,
}

/// The directory with a job's temporary files and with the files that the job needs to call the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeDir {
    pub path: PathBuf,
    /// The Unix account that the job runs as; `None` for the worker's own user.
    pub owner: Option<Account>,
    /// The worker's private directories that the job's user must be allowed to traverse to reach `path`.
    pub private_parents: Vec<PathBuf>,
    pub program: ProgramFile,
    /// The cluster's CA certificates in PEM format, if the cluster uses TLS.
    pub ca: Option<String>,
}

/// How the `drigs` executable is provided to a job that starts steps: what, if anything, is written to the file [`PROGRAM`] in its
/// [`RuntimeDir`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgramFile {
    /// The job runs the worker's program from its installed path.
    Unneeded,
    /// A copy of the worker's program.
    Copy,
    /// A shell script with this text.
    Script(String),
}

impl RuntimeDir {
    /// Creates the directory and its files.
    ///
    /// # Errors
    /// The directory exists, or a file cannot be written.
    pub fn create(&self) -> io::Result<()> {
        self.private_parents.iter().try_for_each(|dir| set_mode(dir, 0o711))?;
        for (name, mode) in [("", 0o711), (CLIENT, 0o755), (TMP, 0o700)] {
            fs::create_dir(self.path.join(name))?;
            set_mode(&self.path.join(name), mode)?;
        }
        if let Some(owner) = &self.owner {
            chown(self.path.join(TMP), Some(owner.uid), Some(owner.gid))?;
        }
        if let Some(ca) = &self.ca {
            self.write(CA, ca, 0o644)?;
        }
        match &self.program {
            ProgramFile::Unneeded => Ok(()),
            ProgramFile::Copy => copy_own_program(&self.path.join(PROGRAM)),
            ProgramFile::Script(text) => self.write(PROGRAM, text, 0o755),
        }
    }

    /// Removes the directory with everything that the job left there. Does not follow symbolic links.
    ///
    /// # Errors
    /// A file cannot be removed. A missing directory is not an error.
    pub fn remove(&self) -> io::Result<()> {
        crate::system::tree::remove(&self.path)
    }

    fn write(&self, name: &str, text: &str, mode: u32) -> io::Result<()> {
        fs::write(self.path.join(name), text)?;
        set_mode(&self.path.join(name), mode)
    }
}

/// Makes this process's executable available to all users at `target`, as a hard link if possible.
fn copy_own_program(target: &Path) -> io::Result<()> {
    const OWN: &str = "/proc/self/exe";
    let is_executable_by_all = fs::metadata(OWN)?.permissions().mode() & 0o111 == 0o111;
    if is_executable_by_all && linkat(CWD, OWN, CWD, target, AtFlags::SYMLINK_FOLLOW).is_ok() {
        return Ok(());
    }
    fs::copy(OWN, target)?;
    set_mode(target, 0o755)
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}
