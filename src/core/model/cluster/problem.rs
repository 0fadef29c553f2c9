//! The cluster's list of problems, which `status`, `doctor`, the dashboard, the alerts and the metrics all show.

use serde::{Deserialize, Serialize};

named_enum! {
    pub enum ProblemKind {
        /// A controller does not answer.
        Controller = "controller",
        /// A worker is unreachable or unhealthy.
        Worker = "worker",
        Gpu = "gpu",
        /// A machine that may run a controller does not report.
        Offline = "offline",
        /// A daemon keeps exiting.
        Crash = "crash",
        /// A machine has another program than the leader.
        Program = "program",
        /// A machine lacks job data, or the space for it.
        Storage = "storage",
        /// A machine's port cannot be called.
        Port = "port",
        Backup = "backup",
        Certificate = "certificate",
        /// The lab has a second cluster, or one has given way.
        Lineage = "lineage",
        /// Any other error of a machine agent.
        Agent = "agent",
        /// A file system that all jobs use is nearly full. The worker takes only cleanup jobs.
        Disk = "disk",
        /// The jobs of a worker together ran out of memory.
        Memory = "memory",
        /// A job was refused a process or thread.
        Processes = "processes",
        /// The store has no room for a user's uploads.
        Store = "store",
        /// A user has the maximum number of unfinished jobs.
        Queue = "queue",
        /// A worker cannot delete the data of a removed user.
        Removal = "removal",
        /// A job avoids a worker on which its tasks fail quickly.
        Failures = "failures",
        /// A machine's clock, or cluster time, is wrong.
        Clock = "clock",
        /// A file system is filling up, or one that only some jobs use is nearly full.
        Space = "space",
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{cause}; {remedy}")]
pub struct Problem {
    /// The name of a [`ProblemKind`], which may be one of a later version.
    pub kind: String,
    pub machine: Option<String>,
    pub cause: String,
    pub remedy: String,
    /// The controller that could not take over because of this problem.
    pub controller: Option<u64>,
}

impl Problem {
    pub fn new(kind: ProblemKind, cause: impl Into<String>, remedy: impl Into<String>) -> Problem {
        let (kind, cause, remedy) = (kind.as_str().to_owned(), cause.into(), remedy.into());
        Problem { kind, machine: None, cause, remedy, controller: None }
    }

    pub fn on(self, machine: &str) -> Problem {
        Problem { machine: Some(machine.to_owned()), ..self }
    }

    pub fn is(&self, kind: ProblemKind) -> bool {
        self.kind == kind.as_str()
    }

    /// Identifies the problem while its text changes.
    pub fn key(&self) -> String {
        format!("{} {}", self.kind, self.machine.as_deref().unwrap_or_default())
    }

    /// Returns the cause, after the machine's name.
    pub fn headline(&self) -> String {
        match &self.machine {
            Some(machine) => format!("{machine}: {}", self.cause),
            None => self.cause.clone(),
        }
    }
}

impl std::error::Error for Problem {}
