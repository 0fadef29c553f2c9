//! Pauses and resumes all of a job's processes: those in its cgroup through the freezer, and the others through SIGSTOP.

use std::collections::BTreeSet;

use rustix::process::Signal;

use super::scope::Scope;
use crate::system::cgroup::Group;
use crate::system::clock::BootTime;
use crate::system::process::{Process, Stat};
use crate::system::sys;
use drigs_core::model::Collect as _;

#[derive(Debug, Default)]
pub struct Freezer {
    group: Option<Group>,
    /// The processes that were sent SIGSTOP, parents first. Those that the job has suspended itself are not among them.
    suspended: Vec<Process>,
    /// The suspended threads that this process traces, so that SIGCONT cannot resume them.
    traced: BTreeSet<i32>,
    /// When a further process was last suspended.
    pub changed_at: BootTime,
}

impl Freezer {
    /// Pauses whatever part of the job is executing, without waiting for it. Call it repeatedly: processes fork, change their cgroup
    /// and get resumed by others. A process that this one may not signal keeps running.
    pub fn freeze(&mut self, scope: &mut Scope, shim: i32) {
        if let Some(group) = scope.group.as_ref().filter(|group| group.set_frozen(true).is_ok()) {
            self.group.get_or_insert_with(|| group.clone());
        }
        let frozen = self.group.iter().flat_map(Group::members).into_set();
        for stat in scope.processes(shim).iter().filter(|it| !frozen.contains(&it.process.pid)) {
            if self.suspend(stat.process) && !self.suspended.contains(&stat.process) {
                self.suspended.push(stat.process);
                self.changed_at = BootTime::now();
            }
        }
    }

    /// Lets the job continue. Returns `false` if a part of it may still be paused, in which case the call must be repeated.
    pub fn thaw(&mut self) -> bool {
        self.traced
            .retain(|thread| sys::untrace(*thread).is_err() && Stat::read(*thread).is_some());
        self.group.take_if(|group| group.set_frozen(false).is_ok() || !group.path.exists());
        // Children go first, so that a shell does not see its command as suspended.
        self.suspended.drain(..).rev().for_each(|process| drop(process.signal(Signal::CONT)));
        self.traced.is_empty() && self.group.is_none()
    }

    /// Suspends the threads of `process`, and returns whether one was running.
    ///
    /// Each thread gets its own signal. The kernel passes a signal for the whole process to one thread, and the others would keep
    /// running while that one waits for a hung disk.
    fn suspend(&mut self, process: Process) -> bool {
        let mut was_running = false;
        for thread in process.threads() {
            if self.traced.contains(&thread) {
                continue;
            }
            match process.thread(thread).filter(|stat| !stat.zombie) {
                // Tracing a running thread could block on its `exec`. Where tracing is forbidden, the next call stops it again.
                Some(stat) if stat.stopped => self.traced.extend(sys::trace(thread).ok()),
                Some(_) => was_running |= sys::stop_thread(process.pid, thread).is_ok(),
                None => {}
            }
        }
        was_running
    }
}
