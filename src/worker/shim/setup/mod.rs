//! Provides what a job needs besides its files: an environment, datasets, an image, a cache and a results file.
//!
//! A job's *setup* runs in its main process, between `fork` and `exec`. It is thus supervised like the job: it has the job's cgroups
//! and output, and stops or pauses with it. The shim learns that the setup has ended when `exec` closes the process's error pipe.

mod alias;
mod command;
pub mod dataset_check;
pub mod datasets;
mod environment;
pub mod helper;
pub mod images;
mod key;
mod overlay;
pub mod shell;
pub mod volumes;

use std::{
    cell::RefCell,
    fs::{self, File},
    io,
    process::{Command, Stdio},
};

pub use self::command::SetupError;
use self::{
    command::{cannot, notice, run},
    helper::Helper,
};
use crate::data::attempt_dir::{
    AttemptDir, DataDir, Ended, Exit, Launch, allow_traversal, create_owned_dir,
    given::recorder::Recorder,
};
use crate::data::settings::setup::{JobDirs, SETUP_DONE, SETUP_LOCK, Setup};
use crate::data::{cache, compile_caches::Slot, results};
use drigs_core::model::{Pull, submit_context::Variables};

/// The file in [`Setup::dir`] with the outcome of the build, for the attempt's other processes.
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
        std::os::unix::fs::fchown(
            cache::open(&setup.dir.with_file_name(SETUP_LOCK))?,
            account.map(|it| it.uid),
            None,
        )?;
        if setup.environment.is_some() {
            let can_mount = overlay::prepare(&setup.dir)?;
            alias::prepare(&setup.dir, can_mount, account.is_some())?;
        }
        for local in &setup.datasets {
            let Some(entry) = &local.entry else { continue };
            locks.push(entry.hold()?);
            entry.set_owner(local.dataset.id.owner.as_str())?;
        }
    }
    Ok(locks)
}

/// Pulls the Docker image of a coordinated attempt, so that `docker run` need not do so after the common start. If that fails,
/// `docker run` tries again and reports the error.
pub fn pull_docker_image(launch: &Launch) {
    let image = launch.setup.as_ref().and_then(|it| it.docker_image.as_ref());
    let Some((container, (image, pull))) = launch.container.as_ref().zip(image) else { return };
    let docker = |args: &[&str]| {
        let mut command = Command::new(&container.client[0]);
        command.args(&container.client[1..]).args(args).arg(image).env_clear().envs(&launch.env);
        command.stdin(Stdio::null());
        command
    };
    let is_needed = match pull {
        Pull::Always => true,
        Pull::Missing => {
            !docker(&["image", "inspect"]).output().is_ok_and(|it| it.status.success())
        }
        Pull::Never => false,
    };
    if is_needed {
        let _ = docker(&["pull"]).stdout(io::stderr()).status();
    }
}

/// Removes what the setup has added outside the environment of an attempt that has ended. Keeps what it has `compiled`, unless it was
/// killed, or has changed the packages from which that may come.
pub fn close(launch: &Launch, compiled: Option<Slot>, exit: Option<&Exit>) {
    let setup = launch.setup.as_ref().filter(|it| it.environment.is_some());
    setup.iter().for_each(|it| alias::remove(&it.dir));
    // A shell reports a signal as a code above 128.
    let has_exited = exit.is_some_and(|it| {
        it.stopped.is_none() && !it.oom_killed && matches!(it.ended, Ended::Exit(..=128))
    });
    if let Some(slot) = compiled.filter(|_| has_exited)
        && !setup.is_some_and(|it| overlay::has_changes(&it.dir))
    {
        slot.keep();
    }
    if let Some(git) = launch.setup.as_ref().and_then(|it| it.git.as_ref())
        && launch.runs_in_its_files()
    {
        environment::repository::remove(launch.host_working_dir().as_ref(), git);
    }
}

impl Setup {
    pub fn data_dir(&self) -> DataDir {
        DataDir::at(self.dir.ancestors().nth(3).expect("it is in `attempts/ID`"))
    }

    /// Whether a process that starts now may have to wait for the setup.
    pub fn is_pending(&self) -> bool {
        !self.dir.with_file_name(SETUP_DONE).exists()
    }

    /// Builds the environment and runs the setup command, unless another process of the attempt has done so. Adds the environment's
    /// variables to `launch`. Call it as the job's user, in the working directory.
    pub fn build(&self, launch: &mut Launch, helper: Option<Helper>) -> Result<(), SetupError> {
        if self.environment.is_none() && self.command.is_none() {
            return Ok(());
        }
        let unwritable = |error| cannot("write to", &self.dir, &error);
        let lock = cache::lock(&self.dir.with_file_name(SETUP_LOCK), || ()).map_err(unwritable)?;
        let path = self.dir.join(OUTCOME);
        let earlier = fs::read(&path).ok().and_then(|it| serde_json::from_slice(&it).ok());
        let outcome: Result<Variables, SetupError> = match earlier {
            Some(outcome) => outcome,
            None => {
                let dir = self.dir.with_file_name("");
                let recorder = RefCell::new(Recorder::begin(&lock, &dir));
                let outcome = self.run(launch, helper, &recorder);
                let json = serde_json::to_vec(&outcome).expect("the keys are strings");
                let saved = fs::write(&path, json).map_err(unwritable);
                if outcome.is_ok() {
                    recorder.into_inner().end();
                }
                outcome.and_then(|variables| Ok(saved.map(|()| variables)?))
            }
        };
        launch.env.extend(outcome?);
        Ok(())
    }

    fn run(
        &self,
        launch: &Launch,
        helper: Option<Helper>,
        recorder: &RefCell<Recorder<'_>>,
    ) -> Result<Variables, SetupError> {
        let mut added = Variables::new();
        let run_command = |variables: &Variables| {
            let Some(script) = &self.command else { return Ok(()) };
            notice("running the setup command");
            let mut shell = command::shell(script);
            let command = || run(shell.envs(&launch.env).envs(variables), "the setup command");
            let ran = recorder.borrow_mut().around(command);
            Ok(ran.map_err(|it| {
                format!("cannot keep the earlier attempt's files from the setup: {it}")
            })??)
        };
        match (&self.environment, helper) {
            (Some(wanted), Some(helper)) => {
                added = environment::build(self, wanted, launch, &helper, &run_command)?
            }
            (Some(_), None) => return Err(String::from("the job's setup was interrupted").into()),
            (None, _) => run_command(&added)?,
        }
        // The setup command may have replaced packages.
        if let Some((wanted, target)) = self.environment.as_ref().zip(self.cuda.as_ref()) {
            environment::cuda::check(wanted, &added, target)?;
        }
        Ok(added)
    }
}
