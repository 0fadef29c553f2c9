//! Provides what a job needs besides its files: an environment, datasets, a cache and a results file.
//!
//! A job's *setup* runs in its main process, between `fork` and `exec`. It is thus supervised like the job: it has the job's cgroups
//! and output, and stops or pauses with it. The shim learns that the setup has ended when `exec` closes the process's error pipe.

pub mod cache;
pub mod datasets;
mod environment;
mod plan;
pub mod programs;
pub mod results;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde::{Deserialize, Serialize};

pub use self::plan::plan;
use self::{cache::Entry, datasets::LocalDataset};
use crate::{
    attempt_dir::{AttemptDir, Launch, allow_traversal, create_owned_dir},
    system::{account::Account, sys::error_text},
};
use drigs_core::model::{Environment, Millis, submit_context::Variables};

/// The subdirectory of an attempt's directory that holds its environment. It is deleted when the attempt is archived.
pub const ENV_DIR: &str = "env";
/// An empty file in an attempt's directory, which the shim creates when the setup has ended.
pub const SETUP_DONE: &str = "setup-done";
/// Time after which a job that is still in its setup is stopped, because no time limit applies there.
pub const MAX_SETUP_TIME: Millis = Millis::from_hours(6);
/// The file in [`ENV_DIR`] with the outcome of the build, for the attempt's other processes.
const OUTCOME: &str = "outcome.json";

/// The places outside its working directory to which a job can write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDirs {
    /// The job's account, also if it runs in a container.
    pub account: Option<Account>,
    pub results_file: PathBuf,
    /// The cache of the job's user.
    pub cache: Option<Entry>,
}

/// The work to do before a job's command starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    pub datasets: Vec<LocalDataset>,
    pub dir: PathBuf,
    pub environment: Option<Environment>,
    /// The paths of the package managers that the worker has, by name.
    pub programs: BTreeMap<String, PathBuf>,
    pub command: Option<String>,
}

/// Creates the directories of a starting attempt. Returns the locks that keep its caches from being evicted.
pub fn open(dir: &AttemptDir, launch: &Launch) -> io::Result<Vec<File>> {
    let Some(JobDirs { account, results_file, cache }) = launch.dirs.as_deref() else {
        return Ok(Vec::new());
    };
    let account = account.as_ref();
    if account.is_some() {
        // The job must traverse the attempt's directory, `attempts/` and the data directory.
        dir.path().ancestors().take(3).try_for_each(allow_traversal)?;
    }
    results::create_dir(dir, results_file, account)?;
    let mut locks = Vec::new();
    if let Some(cache) = cache {
        locks.push(cache.hold()?);
        create_owned_dir(cache.path(), account)?;
    }
    if let Some(setup) = &launch.setup {
        create_owned_dir(&setup.dir, account)?;
        for entry in setup.datasets.iter().filter_map(|it| it.entry.as_ref()) {
            locks.push(entry.hold()?);
        }
    }
    Ok(locks)
}

impl Setup {
    /// Whether a process that starts now may have to wait for the setup.
    pub fn is_pending(&self) -> bool {
        !self.dir.with_file_name(SETUP_DONE).exists()
    }

    /// Builds the environment and runs the setup command, unless another process of the attempt has done so. Adds the environment's
    /// variables to `launch`. Call it as the job's user, in the working directory.
    pub fn build(&self, launch: &mut Launch) -> Result<(), String> {
        if self.environment.is_none() && self.command.is_none() {
            return Ok(());
        }
        let unwritable = |error| cannot("write to", &self.dir, &error);
        let _lock = cache::lock(&self.dir.join("lock"), || ()).map_err(unwritable)?;
        let path = self.dir.join(OUTCOME);
        let earlier = fs::read(&path).ok().and_then(|it| serde_json::from_slice(&it).ok());
        let outcome: Result<Variables, String> = match earlier {
            Some(outcome) => outcome,
            None => {
                let outcome = self.run(launch);
                let json = serde_json::to_vec(&outcome).expect("the keys are strings");
                let saved = fs::write(&path, json).map_err(unwritable);
                outcome.and_then(|variables| saved.map(|()| variables))
            }
        };
        launch.env.extend(outcome?);
        Ok(())
    }

    fn run(&self, launch: &Launch) -> Result<Variables, String> {
        let added = match &self.environment {
            Some(wanted) => environment::build(self, wanted, launch)?,
            None => Variables::new(),
        };
        if let Some(script) = &self.command {
            notice("running the setup command");
            let mut command = shell(script);
            run(command.envs(&launch.env).envs(&added), "the setup command")?;
        }
        Ok(added)
    }
}

/// Returns a command without environment variables that runs `script`, and stops at its first failure.
fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-e", "-c", script]).env_clear();
    command
}

/// Runs `command`, whose output goes to the job's. The error quotes none of it, because only there are secrets masked.
fn run(command: &mut Command, name: &str) -> Result<(), String> {
    let status = command.stdin(Stdio::null()).status();
    check_status(status, command, name)
}

fn check_status(
    status: io::Result<std::process::ExitStatus>,
    command: &Command,
    name: &str,
) -> Result<(), String> {
    match status.map_err(|error| cannot("run", Path::new(command.get_program()), &error))? {
        status if status.success() => Ok(()),
        status => Err(format!("{name} failed ({status}); the job's output has the cause")),
    }
}

fn notice(text: &str) {
    let _ = io::stderr().write_all(format!("drigs: {text}\n").as_bytes());
}

fn cannot(verb: &str, path: &Path, error: &io::Error) -> String {
    format!("cannot {verb} `{}`: {}", path.display(), error_text(error))
}
