//! Finds this machine's running controllers and workers, and reads their settings from `/proc`.

use std::path::{Path, PathBuf};

use drigs_client::proc;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Controller,
    Worker,
    Server,
}

pub struct Daemon {
    pub role: Role,
    pub uid: u32,
    /// The process's directory in `/proc`.
    pub proc: PathBuf,
    arguments: Vec<String>,
    /// `None` if the calling user may not read it.
    environment: Option<Vec<String>>,
}

impl Daemon {
    /// Returns the daemons in the caller's network namespace, which leaves out those in containers.
    pub fn all() -> Vec<Daemon> {
        let network = |proc: &Path| proc.join("ns/net").read_link().ok();
        let own = network(Path::new("/proc/thread-self"));
        let daemons = proc::pids().filter_map(Daemon::read);
        daemons.filter(|it| network(&it.proc).is_none_or(|it| Some(it) == own)).collect()
    }

    pub fn has_readable_settings(&self) -> bool {
        self.environment.is_some()
    }

    /// Returns the value of the flag `--NAME`, or else of its variable.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.flag(name).or_else(|| self.variable(name))
    }

    pub fn flag(&self, name: &str) -> Option<&str> {
        self.arguments.iter().enumerate().find_map(|(index, argument)| {
            match argument.strip_prefix("--")?.strip_prefix(name)? {
                "" => self.arguments.get(index + 1).map(String::as_str),
                rest => rest.strip_prefix('='),
            }
        })
    }

    fn variable(&self, name: &str) -> Option<&str> {
        let prefix = format!("DRIGS_{}=", name.to_uppercase().replace('-', "_"));
        self.environment.iter().flatten().find_map(|entry| entry.strip_prefix(&prefix))
    }

    /// Resolves `path` against the daemon's working directory.
    pub fn resolve(&self, path: &str) -> PathBuf {
        self.proc.join("cwd").read_link().unwrap_or_default().join(path)
    }

    fn read(pid: i32) -> Option<Daemon> {
        // Unlike `cmdline`, this file can be read while a process hangs in a driver.
        let uid = proc::status(pid).filter(|it| it.name.starts_with("drigs"))?.ruid;
        let arguments = proc::strings(pid, "cmdline")?;
        let (role, environment) = (role(&arguments)?, proc::strings(pid, "environ"));
        Some(Daemon { role, uid, arguments, environment, proc: format!("/proc/{pid}").into() })
    }
}

fn role(arguments: &[String]) -> Option<Role> {
    let mut arguments = arguments.iter().map(String::as_str);
    let name = match arguments.next()?.rsplit('/').next()? {
        "drigs" => arguments.next()?,
        program => program.strip_prefix("drigs-")?,
    };
    // A subcommand or a helper process is no daemon.
    if arguments.next().is_some_and(|next| !next.starts_with("--")) {
        return None;
    }
    match name {
        "controller" => Some(Role::Controller),
        "worker" => Some(Role::Worker),
        "server" => Some(Role::Server),
        _ => None,
    }
}
