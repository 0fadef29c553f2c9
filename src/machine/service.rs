//! The three services of a machine.

use std::path::PathBuf;

use crate::layout::Layout;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Service {
    /// The machine agent
    Machine,
    Controller,
    Worker,
}

/// The state in which a request to start a service found it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Found {
    Running,
    Stopped,
    /// The service has exited with an error since it was last checked.
    Failed,
    /// systemd is about to restart the service. A later check reports the exit as `Failed`.
    Restarting,
}

impl Service {
    pub const ALL: [Service; 3] = [Service::Machine, Service::Worker, Service::Controller];

    pub fn name(self) -> &'static str {
        match self {
            Service::Machine => "machine",
            Service::Controller => "controller",
            Service::Worker => "worker",
        }
    }

    /// Returns the file with a daemon's [`Launch`](crate::launch::Launch), which exists while the daemon should run.
    pub fn launch_file(self, layout: &Layout) -> Option<PathBuf> {
        match self {
            Service::Machine => None,
            Service::Controller => Some(layout.controller_launch()),
            Service::Worker => Some(layout.worker_launch()),
        }
    }
}
