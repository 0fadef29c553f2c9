//! Runs an additional command in a running job's container with `docker exec`.

use rustix::process::Signal;

use super::container::Contained;
use crate::system::process::{Process, Stat, descendants};
use drigs_client::api::{exec::ExecRequest, step::PRIVATE_PREFIX};
use drigs_core::model::submit_context::Variables;

/// The Docker flag that sets the keys for detaching from a container to a sequence that nobody types. Detaching cannot be turned
/// off, and the default sequence begins with Ctrl-P, so Docker would withhold that key from the user's shell.
const DETACH_KEYS: &str = "--detach-keys=ctrl-^,ctrl-],ctrl-^,ctrl-],ctrl-_,ctrl-^,ctrl-_,ctrl-]";

/// Tracks the processes that one `docker exec` started. Docker neither forwards signals to them nor ends them when its client exits
/// (moby/moby#9098), so they are found on the host by a random variable in their environment.
#[derive(Debug)]
pub struct ExecProcesses {
    marker: String,
    /// The processes of this `docker exec` that have been found so far. They are remembered because a process that clears its
    /// environment can be identified only through its parent, which may exit.
    known: Vec<Process>,
}

/// Returns the `docker run` or `docker exec` flags that attach stdin and allocate a terminal, each only if the client requested it.
pub fn stdio_flags(request: &ExecRequest) -> Vec<String> {
    let mut flags = vec![format!("--interactive={}", request.stdin)];
    if let Some(terminal) = &request.terminal {
        flags.extend(
            ["--tty", DETACH_KEYS, &format!("--env=TERM={}", terminal.term)].map(String::from),
        );
    }
    flags
}

impl ExecProcesses {
    pub fn new() -> Self {
        let marker = format!("DRIGS_EXEC_ID={}", uuid::Uuid::new_v4().simple());
        ExecProcesses { marker, known: Vec::new() }
    }

    /// Returns the `docker exec` command line. Docker applies the container's user, environment and working directory.
    ///
    /// `env` holds extra variables for the command. Most are moved from `env` to the command line, so that they cannot affect the
    /// Docker client, which has the worker's privileges. The caller must put those left in `env` into the Docker client's
    /// environment.
    pub fn command_line(
        &self,
        container: &Contained,
        request: &ExecRequest,
        env: &mut Variables,
    ) -> Vec<String> {
        let mut argv = container.client.clone();
        argv.extend(["exec".to_owned(), format!("--env={}", self.marker)]);
        env.retain(|name, value| {
            let is_private = name.starts_with(PRIVATE_PREFIX);
            argv.push(if is_private {
                format!("--env={name}")
            } else {
                format!("--env={name}={value}")
            });
            is_private
        });
        argv.extend(stdio_flags(request));
        argv.extend(["--".to_owned(), container.name.clone()]);
        argv.extend_from_slice(&request.command);
        argv
    }

    /// Sends `signal` to the oldest process that `docker exec` started and, if `with_group` is set, to its process group. Returns
    /// `false` if no process was found.
    pub fn signal_main(&mut self, signal: Signal, with_group: bool) -> bool {
        let found = self.find();
        let first = found.iter().min_by_key(|stat| (stat.process.start, stat.process.pid));
        let Some(first) = first else { return false };
        for stat in found.iter().filter(|stat| {
            stat.process == first.process || (with_group && stat.group == first.group)
        }) {
            let _ = stat.process.signal(signal);
        }
        true
    }

    /// Sends `signal` to every process that this `docker exec` started. A process that cannot be signalled ends with the container.
    pub fn signal_all(&mut self, signal: Signal) {
        for stat in self.find() {
            let _ = stat.process.signal(signal);
        }
    }

    pub fn find(&mut self) -> Vec<Stat> {
        let mut all = Stat::read_all();
        let is_ours = |it: &Process| self.known.contains(it) || it.has_in_environment(&self.marker);
        let mut found: Vec<Process> = all.iter().map(|stat| stat.process).filter(is_ours).collect();
        found.extend(descendants(&all, &found, Process::is_there));
        all.retain(|stat| found.contains(&stat.process));
        self.known = found;
        all
    }
}
