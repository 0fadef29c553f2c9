//! Provides what a job needs besides its files: an environment, datasets, an image, a cache and a results file.
//!
//! A job's *setup* runs in its main process, between `fork` and `exec`. It is thus supervised like the job: it has the job's cgroups
//! and output, and stops or pauses with it. The shim learns that the setup has ended when `exec` closes the process's error pipe.

pub mod cache;
mod command;
pub mod datasets;
mod environment;
pub mod images;
mod plan;
pub mod programs;
pub(crate) mod results;
pub(crate) mod results_format;
mod settings;
pub mod volumes;

use std::{
    fs::{self, File},
    io,
};

use self::command::{cannot, notice, run, shell};
pub use self::{
    plan::plan,
    settings::{ENV_DIR, Entry, JobDirs, MAX_SETUP_TIME, SETUP_DONE, Setup},
};
use crate::attempt_dir::{AttemptDir, Launch, allow_traversal, create_owned_dir};
use drigs_core::model::submit_context::Variables;

/// The file in [`ENV_DIR`] with the outcome of the build, for the attempt's other processes.
const OUTCOME: &str = "outcome.json";

/// Creates the directories of a starting attempt. Returns the locks that keep its caches from being evicted.
pub fn open(dir: &AttemptDir, launch: &Launch) -> io::Result<Vec<File>> {
    let Some(JobDirs { account, results_file, cache, .. }) = launch.dirs.as_deref() else {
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
        for local in &setup.datasets {
            let Some(entry) = &local.entry else { continue };
            locks.push(entry.hold()?);
            entry.set_owner(local.dataset.id.owner.as_str())?;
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
