//! With `RemoveIPC=yes`, the default, systemd-logind deletes a regular user's shared memory when the user's last session
//! closes. Jobs are not sessions, so logging out breaks the data loaders and NCCL buffers of the user's running jobs.

use std::{io, process::Command, time::Duration};

use tracing::warn;

use super::{
    account::{Account, RunAs},
    tool,
};

/// Warning text that tells the operator how logind's `RemoveIPC=yes` setting breaks running jobs.
pub const PROBLEM: &str =
    "systemd-logind deletes the shared memory of a user's running jobs when that user logs out";
/// A shell command for root that turns `RemoveIPC` off.
pub const FIX: &str = "printf '[Login]\\nRemoveIPC=no\\n' | install -D -m 644 /dev/stdin /etc/systemd/logind.conf.d/drigs.conf && systemctl kill -s HUP systemd-logind";

/// The lowest uid that `RemoveIPC` affects; logind exempts root and system users.
const FIRST_REGULAR_UID: u32 = 1000;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Queries logind's `RemoveIPC` setting. Fails if logind is absent or does not respond.
pub fn removes_ipc() -> io::Result<bool> {
    let mut command = Command::new("loginctl");
    command.args(["show-session", "--property=RemoveIPC"]);
    Ok(tool::output(&mut command, TIMEOUT)?.trim() == "RemoveIPC=yes")
}

/// Whether `RemoveIPC` applies to the user with this uid.
pub fn applies_to(uid: u32) -> bool {
    uid >= FIRST_REGULAR_UID
}

/// Logs a warning if logind would delete the shared memory of this worker's jobs. Blocks while logind is asked.
pub fn warn_about_remove_ipc(run_as: &RunAs) {
    let applies = match run_as {
        RunAs::SameName | RunAs::PerUser => true,
        RunAs::Agent => applies_to(rustix::process::geteuid().as_raw()),
        RunAs::User(name) => matches!(Account::find(name), Ok(Some(user)) if applies_to(user.uid)),
    };
    if applies && removes_ipc().unwrap_or(false) {
        warn!("{PROBLEM}; set RemoveIPC=no in logind.conf (`drigs doctor` prints the command)");
    }
}
