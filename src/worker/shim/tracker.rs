//! The shim's periodic look at its job's processes. It makes the kernel kill them if the shim dies, even together with the watchdog
//! and the agent, and it finds processes that the watchdog could not pause.

use std::collections::BTreeMap;

use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};

use crate::data::attempt_dir::Launch;
use crate::data::scope::Scope;
use crate::system::cgroup::Group;
use crate::system::clock::BootTime;
use crate::system::process::Stat;
use crate::system::sys::{KillOnDeath, KillTarget};
use drigs_core::model::{Collect as _, Millis};

pub struct Tracker {
    scope: Scope,
    triggers: BTreeMap<KillTarget, KillOnDeath>,
    next_scan: BootTime,
    next_inspection: BootTime,
    /// Why the job cannot be paused. It is never cleared, because the job may start such a process again.
    pub obstacle: Option<String>,
}

const SCAN_INTERVAL: Millis = Millis(500);
/// Interval at which Docker is asked about a container that has not been found, as while its image is pulled.
const INSPECT_INTERVAL: Millis = Millis::from_secs(5);
/// Each trigger takes two file descriptors.
const MAX_TRIGGERS: usize = 256;

impl Tracker {
    pub fn new(launch: &Launch, now: BootTime) -> Tracker {
        Tracker {
            scope: Scope::of(launch),
            triggers: BTreeMap::new(),
            next_scan: now,
            next_inspection: now + INSPECT_INTERVAL,
            obstacle: None,
        }
    }

    /// Looks at the job's processes if that is due, and returns whether it was.
    pub fn scan(&mut self, launch: &Launch, now: BootTime) -> bool {
        if now < self.next_scan {
            return false;
        }
        self.next_scan = now + SCAN_INTERVAL;
        let mut processes = self.processes();
        processes.retain(|stat| !stat.zombie);
        self.set_triggers(&processes);
        if launch.run_lease.is_some() && self.obstacle.is_none() {
            self.obstacle = self.foreign_process(&processes).or(self.hidden_container(launch, now));
        }
        true
    }

    fn processes(&mut self) -> Vec<Stat> {
        self.scope.processes(std::process::id().cast_signed())
    }

    fn set_triggers(&mut self, processes: &[Stat]) {
        let pids = processes.iter().map(|stat| stat.process.pid).into_set();
        // A process can join the group of another job, so a group counts only if one of the job's processes has created it.
        let target = |stat: &Stat| {
            let group = KillTarget::Group(stat.group);
            let is_ours = pids.contains(&stat.group) || self.triggers.contains_key(&group);
            if is_ours { group } else { KillTarget::Process(stat.process.pid) }
        };
        let targets = processes.iter().map(target).into_set();
        self.triggers.retain(|target, _| targets.contains(target));
        for target in targets {
            if self.triggers.len() < MAX_TRIGGERS && !self.triggers.contains_key(&target) {
                // Without the trigger, the watchdog and the agent still kill the process.
                self.triggers.extend(KillOnDeath::new(target).map(|it| (target, it)));
            }
        }
    }

    fn foreign_process(&self, processes: &[Stat]) -> Option<String> {
        let is_denied = |pid: &i32| {
            Pid::from_raw(*pid).is_some_and(|it| test_kill_process(it) == Err(Errno::PERM))
        };
        let denied: Vec<i32> =
            processes.iter().map(|it| it.process.pid).filter(is_denied).collect();
        denied.first()?;
        let members: Vec<i32> = self.scope.group.iter().flat_map(Group::members).collect();
        // A process that has exited meanwhile is no member either.
        let pid = denied.into_iter().find(|pid| !members.contains(pid) && is_denied(pid))?;
        Some(format!("its process {pid} runs as another user, outside a cgroup of the worker"))
    }

    fn hidden_container(&mut self, launch: &Launch, now: BootTime) -> Option<String> {
        let container = launch.container.as_ref().filter(|_| self.scope.lacks_container())?;
        if now < self.next_inspection {
            return None;
        }
        self.next_inspection = now + INSPECT_INTERVAL;
        // The container must run both before and after the search, or it may just have started or exited.
        container.is_running().then(|| self.processes())?;
        let is_hidden = self.scope.lacks_container() && container.is_running();
        is_hidden.then(|| String::from("the worker cannot see the processes of its container"))
    }
}
