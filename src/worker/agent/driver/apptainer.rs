//! Runs a job, or a task of a step, in an Apptainer container.
//!
//! Apptainer's processes stay children of their caller, so the job is supervised like a native one. Its process gets the
//! image during its setup, and then executes `apptainer exec`. Every further command of the job gets a
//! container of its own with the same mounts. The image is read-only, so all of them see the same files.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
    time::Duration,
};

use nix::unistd::{Uid, User};

use super::{Work, native};
use crate::data::attempt_dir::{DataDir, Launch};
use crate::data::settings::apptainer::{Apptainer, EXEC, Instance, Settings};
use crate::data::settings::setup::ENV_DIR;
use crate::system::network;
use crate::system::tool::{on_path, output};
use drigs_core::model::Container;

const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// The uid and gid of the user `nobody`.
const NOBODY: u32 = 65_534;
/// The host's directories that give an empty image a shell.
const SYSTEM_DIRS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];

/// Returns the settings of an attempt, without a container. `has_gpus` says whether the worker's GPUs are real.
pub fn settings(apptainer: &Apptainer, data: &DataDir, work: &Work, has_gpus: bool) -> Settings {
    Settings {
        apptainer: apptainer.clone(),
        data_dir: data.root().to_owned(),
        scratch: data.attempt(work.attempt).path().join(ENV_DIR),
        has_gpus: has_gpus && !work.gpus.is_empty(),
        instance: None,
        pull_variables: network::variables(),
    }
}

/// Builds the launch settings of a job in `container`. The command and the variables are those inside the container.
pub fn launch(settings: Settings, work: &Work, container: Container) -> Launch {
    let mut launch = native::launch_in_container(work);
    launch.env.retain(|name, _| native::reaches_container(work, name));
    let mut volumes = Vec::from_iter(work.volumes.clone());
    volumes.extend(work.steps.iter().flat_map(|steps| steps.volumes.clone()));
    volumes.extend(work.own_volumes.clone());
    let checkpoints = launch.checkpoints.map(|it| it.within(&container.volumes));
    let instance = Instance {
        container,
        volumes,
        cache: work.cache.clone(),
        working_dir: work.working_dir.clone(),
        // The entry point would take the wrapper of a job with steps as its own arguments.
        uses_entrypoint: work.steps.is_none() && !work.attempt.is_preparation(),
        step_variables: None,
    };
    Launch {
        working_dir: String::from("/"),
        checkpoints,
        apptainer: Some(Box::new(Settings { instance: Some(instance), ..settings })),
        ..launch
    }
}

/// Returns the `apptainer` in `PATH`, and whether it can start a container. With `for_other_users`, root tries that as an ordinary
/// user. Blocks.
pub(crate) fn probe(for_other_users: bool) -> Option<(Apptainer, io::Result<()>)> {
    let program = on_path("apptainer")?.canonicalize().ok()?;
    let user = User::from_uid(Uid::effective()).ok().flatten();
    let agent_user = user.map_or_else(|| String::from("drigs"), |user| user.name);
    let apptainer = Apptainer { program, agent_user };
    let result = run_shell(&apptainer, for_other_users && Uid::effective().is_root());
    Some((apptainer, result))
}

fn run_shell(apptainer: &Apptainer, as_nobody: bool) -> io::Result<()> {
    let image = std::env::temp_dir().join(format!("drigs-probe-{:x}", rand::random::<u64>()));
    fs::create_dir(&image)?;
    let mut command = Command::new(&apptainer.program);
    command.env_clear().envs(apptainer.environment()).current_dir("/").args(EXEC).arg("--pwd=/");
    let dirs = SYSTEM_DIRS.into_iter().filter(|dir| Path::new(dir).exists());
    command.args(dirs.map(|dir| format!("--bind={dir}"))).arg(&image).args(["/bin/sh", "-c", ":"]);
    if as_nobody {
        command.uid(NOBODY).gid(NOBODY);
    }
    let opened = fs::set_permissions(&image, Permissions::from_mode(0o755));
    let result = opened.and_then(|()| output(&mut command, PROBE_TIMEOUT));
    let _ = fs::remove_dir(&image);
    result.map(drop)
}
