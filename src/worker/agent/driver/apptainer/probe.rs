//! Finds Apptainer, and checks that it can start a container on this machine.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
    time::Duration,
};

use nix::unistd::{Uid, User};

use crate::data::settings::apptainer::{Apptainer, EXEC};
use crate::system::tool::{on_path, output};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The uid and gid of the user `nobody`.
const NOBODY: u32 = 65_534;
/// The host's directories that give an empty image a shell.
const SYSTEM_DIRS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];

/// Returns the `apptainer` in `PATH`, and whether it can start a container. With `for_other_users`, root tries that as an ordinary
/// user. Blocks.
pub fn probe(for_other_users: bool) -> Option<(Apptainer, io::Result<()>)> {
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
    let result = opened.and_then(|()| output(&mut command, TIMEOUT));
    let _ = fs::remove_dir(&image);
    result.map(drop)
}
