//! Inspects and removes a job's container through the Docker client.

use std::{io, process::Command, time::Duration};

use serde::{Deserialize, Serialize};

use super::failure::{Cause, RunFailure};
use crate::system::tool;

/// A handle for inspecting and removing an attempt's Docker container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contained {
    pub(crate) client: Vec<String>,
    pub(crate) name: String,
}

/// The exit code of `docker run` when Docker itself fails.
pub const REFUSED: i32 = 125;
/// The exit code of the Docker client, in version 29, when it cannot connect to the daemon.
const CLIENT_ERROR: i32 = 1;
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

impl Contained {
    /// Kills and removes the container. A missing container is not an error.
    pub fn remove(&self, timeout: Duration) -> io::Result<()> {
        run(&self.client, &["rm", "--force", "--volumes", &self.name], timeout).map(drop)
    }

    /// Returns the output of `docker inspect` for the container, using the Go template `format`. Blocks for up to five seconds.
    pub(crate) fn inspect(&self, format: &str) -> io::Result<String> {
        let args = ["inspect", &format!("--format={format}"), &self.name];
        Ok(run(&self.client, &args, COMMAND_TIMEOUT)?.trim().to_owned())
    }

    /// Whether the container is running. Returns `false` if Docker does not respond.
    pub(crate) fn is_running(&self) -> bool {
        self.inspect("{{.State.Running}}").is_ok_and(|state| state == "true")
    }

    /// Adds flags to `argv`, the `docker run` command line of this container.
    pub(crate) fn add_run_flags(&self, argv: &mut Vec<String>, flags: Vec<String>) {
        let first = self.client.len() + 1;
        argv.splice(first..first, flags);
    }

    /// Removes the flags that begin with `prefix` from the `docker run` command line. The job's own arguments stay.
    pub(crate) fn remove_run_flags(&self, argv: &mut Vec<String>, prefix: &str) {
        let first = self.client.len() + 1;
        let count = argv[first..].iter().take_while(|arg| arg.starts_with("--")).count();
        argv.extract_if(first..first + count, |flag| flag.starts_with(prefix)).for_each(drop);
    }

    /// Whether the OOM killer killed a process in the container. Returns `false` if Docker does not respond.
    pub fn was_oom_killed(&self, timeout: Duration) -> bool {
        let args = ["inspect", "--format={{.State.OOMKilled}}", &self.name];
        run(&self.client, &args, timeout).is_ok_and(|answer| answer.trim() == "true")
    }

    /// Returns Docker's error if `docker run` exited with `code` because Docker failed, or `None` if the code is the job's own.
    ///
    /// Asks the daemon whether the container exited with that code before it searches `output` for an error message. The output
    /// alone is unreliable: a job can print the same text as the Docker client, and that text differs between Docker versions.
    pub fn failure(&self, code: i32, output: &str) -> Option<RunFailure> {
        if code != REFUSED && code != CLIENT_ERROR {
            return None;
        }
        let state = self.inspect("{{.State.Status}} {{.State.ExitCode}}");
        if state.is_ok_and(|state| state == format!("exited {code}")) {
            return None;
        }
        let reported = RunFailure::find(output);
        if reported.as_ref().is_some_and(|failure| failure.cause != Cause::Rejected) {
            return reported;
        }
        match daemon_version(&self.client, COMMAND_TIMEOUT) {
            Err(error) if error.kind() != io::ErrorKind::TimedOut => {
                Some(RunFailure::new(Cause::DaemonLost, &error.to_string()))
            }
            _ => reported,
        }
    }
}

pub fn daemon_version(client: &[String], timeout: Duration) -> io::Result<String> {
    let version = run(client, &["version", "--format={{.Server.Version}}"], timeout)?;
    Ok(version.trim().to_owned())
}

pub fn run(client: &[String], args: &[&str], timeout: Duration) -> io::Result<String> {
    tool::output(Command::new(&client[0]).args(&client[1..]).args(args), timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_42_44_hung_docker_commands_time_out() {
        let client = ["/bin/sh", "-c", "exec sleep 600"].map(str::to_owned).to_vec();
        let container = Contained { client, name: String::from("drigs-1.0.1") };
        let error = container.remove(Duration::from_millis(50)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(!container.was_oom_killed(Duration::from_millis(50)));
    }

    #[test]
    fn the_daemon_decides_whether_an_exit_code_is_the_jobs() {
        let cause = |client: &str, code, output| {
            let client = ["/bin/sh", "-c", client].map(str::to_owned).to_vec();
            Contained { client, name: String::new() }.failure(code, output).map(|it| it.cause)
        };
        let docker_29 = "failed to connect to the docker API at unix:///d.sock";
        assert_eq!(cause("exit 1", 1, docker_29), Some(Cause::DaemonUnreachable));
        assert_eq!(cause("echo exited 1", 1, docker_29), None);
        assert_eq!(cause("exit 1", 1, "unknown wording"), Some(Cause::DaemonLost));
        assert_eq!(cause("[ $0 = version ]", 125, "docker: unexpected EOF"), Some(Cause::Rejected));
        assert_eq!(cause("exit 1", 125, "docker: unexpected EOF"), Some(Cause::DaemonLost));
        assert_eq!(cause("exit 1", 3, docker_29), None);
    }
}
