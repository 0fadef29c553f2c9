//! A transient systemd service whose delegated cgroup holds the jobs.
//!
//! A cgroup with limits cannot be below one with processes, and most versions of systemd restart a service in its topmost cgroup.
//! This service refuses to be restarted, also by needrestart, so its jobs have limits under any version.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::system::tool;

const ROOT: &str = "/sys/fs/cgroup";
const TIMEOUT: Duration = Duration::from_secs(10);
/// With `KillMode=process`, a shutdown stops the jobs together with their shims.
const PROPERTIES: [&str; 7] = [
    "Description=DRIGS jobs",
    "Type=exec",
    "Delegate=yes",
    "KillMode=process",
    "OOMPolicy=continue",
    "RefuseManualStop=yes",
    "TasksMax=infinity",
];

/// Whether systemd manages this machine with cgroup v2.
pub fn is_available() -> bool {
    Path::new("/run/systemd/system").exists() && Path::new(ROOT).join("cgroup.controllers").exists()
}

/// Returns the service's cgroup, and starts the service if it has none. Blocks.
///
/// A service whose main process was killed keeps its cgroup, and cannot start again, until its last job has ended.
pub fn start(name: &str) -> io::Result<PathBuf> {
    let show = |property| run("systemctl", &["show", "--value", "--property", property, name]);
    if show("ControlGroup")?.is_empty() {
        let properties = PROPERTIES.map(|it| ["--property", it]);
        run(
            "systemd-run",
            &[properties.as_flattened(), &["--collect", "--unit", name, "sleep", "infinity"]]
                .concat(),
        )?;
    }
    let (group, pid) = (show("ControlGroup")?, show("MainPID")?);
    if group.is_empty() {
        return Err(io::Error::other(format!("{name}.service has ended")));
    }
    let dir = PathBuf::from(format!("{ROOT}{group}"));
    if pid != "0" {
        fs::create_dir_all(dir.join("main"))?;
        fs::write(dir.join("main/cgroup.procs"), pid)?;
    }
    Ok(dir)
}

/// Stops the service, if it runs. Blocks.
pub fn stop(name: &str) {
    if is_available() {
        let _ = run("systemctl", &["kill", "--kill-who=main", name]);
    }
}

fn run(program: &str, args: &[&str]) -> io::Result<String> {
    let user = (!rustix::process::geteuid().is_root()).then_some("--user");
    Ok(tool::output(Command::new(program).args(user).args(args), TIMEOUT)?.trim().to_owned())
}
