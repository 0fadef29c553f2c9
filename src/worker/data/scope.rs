//! Finds all processes of a running job, using only `/proc` and cgroup files.

use std::{fs, path::PathBuf, time::Duration};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use super::attempt_dir::Launch;
use crate::system::cgroup::Group;
use crate::system::env::NONCE;
use crate::system::process::{self, Process, Stat};
use drigs_client::proc;

/// What identifies a job's processes: they descend from its shim, or are in its cgroup or its container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scope {
    /// The cgroup that can freeze and kill the job.
    pub group: Option<Group>,
    /// For a job in a container, the entry that marks the environment of the container's first process.
    marker: Option<String>,
    /// The container's first process, once it has been found.
    #[serde(skip)]
    init: Option<Process>,
}

/// Processes can fork while they are being killed, so the kill is repeated up to this many times.
const MAX_KILL_PASSES: usize = 100;
const KILL_INTERVAL: Duration = Duration::from_millis(10);

impl Scope {
    pub fn of(launch: &Launch) -> Scope {
        Scope {
            group: launch.groups.iter().find(|group| group.kind.can_kill()).cloned(),
            marker: launch.container.as_ref().map(|_| format!("{NONCE}={}", launch.nonce)),
            init: None,
        }
    }

    /// Returns the processes below this one and those in the job's container, parents first. Leaves out the process group of
    /// `shim`, which holds the shim and the tools that it runs.
    pub fn processes(&mut self, shim: i32) -> Vec<Stat> {
        self.below(std::process::id().cast_signed(), shim)
    }

    /// Like [`Self::processes`], for those below `root`.
    pub fn below(&mut self, root: i32, shim: i32) -> Vec<Stat> {
        let mut found = process::subtree(root);
        found.retain(|stat| stat.group != shim);
        found.extend(self.container_processes());
        found
    }

    /// Returns the first process of the job's container, if that is running and visible.
    pub fn container_init(mut self) -> Option<Process> {
        self.container_processes();
        self.init
    }

    /// Whether the job has a container of which no process has been found.
    pub fn lacks_container(&self) -> bool {
        self.marker.is_some() && self.init.is_none()
    }

    /// Kills all of the job's processes. A process that is blocked in the kernel dies when it returns.
    pub fn kill(&mut self, shim: i32) {
        let mut was_empty = false;
        for _ in 0..MAX_KILL_PASSES {
            let found = self.processes(shim);
            found.iter().for_each(|stat| drop(stat.process.signal(Signal::KILL)));
            self.group.iter().for_each(Group::kill);
            // One pass can miss a process whose parent is exiting.
            let is_empty = found.iter().all(|stat| stat.zombie);
            if is_empty && was_empty {
                return;
            }
            was_empty = is_empty;
            std::thread::sleep(KILL_INTERVAL);
        }
    }

    /// Returns the processes in the container's pid namespace, and their descendants. Docker is not asked, because it can hang.
    fn container_processes(&mut self) -> Vec<Stat> {
        let Some(marker) = &self.marker else { return Vec::new() };
        // Reading an environment waits for the process's memory lock, so it is done only for the idle init of each container.
        let is_init = |it: &Process| is_namespace_init(*it) && it.has_in_environment(marker);
        let own = namespace(std::process::id().cast_signed());
        let contained = proc::pids().filter_map(|pid| Some((pid, namespace(pid)?)));
        let contained: Vec<_> = contained.filter(|(_, it)| Some(it) != own.as_ref()).collect();
        let find = || contained.iter().filter_map(|it| Process::with_pid(it.0)).find(is_init);
        self.init = self.init.or_else(find);
        let ours = self.init.and_then(|it| namespace(it.pid).filter(|_| it.is_there()));
        let members = contained.iter().filter(|(_, it)| Some(it) == ours.as_ref());
        let members: Vec<Stat> = members.filter_map(|(pid, _)| Stat::read(*pid)).collect();
        // The roots are the init and the commands of `docker exec`.
        let is_root = |stat: &&Stat| members.iter().all(|it| it.process.pid != stat.parent);
        let with_subtree = |root: &Stat| [vec![*root], process::subtree(root.process.pid)].concat();
        members.iter().filter(is_root).flat_map(with_subtree).collect()
    }
}

fn namespace(pid: i32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/pid")).ok()
}

/// Whether `process` has pid 1 in its own pid namespace.
fn is_namespace_init(process: Process) -> bool {
    proc::status(process.pid).and_then(|it| it.nspid?.pop()) == Some(1)
}
