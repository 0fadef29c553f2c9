//! Pauses and resumes all of a job's processes: those in its cgroup through the freezer, and the others through SIGSTOP.
//!
//! A lease's pause and a snapshot's suspension can overlap. The job continues when both have ended.

use std::collections::BTreeSet;

use rustix::process::Signal;

use crate::data::scope::Scope;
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
    is_paused: bool,
    in_suspension: bool,
}

impl Freezer {
    /// Pauses whatever part of the job is executing, without waiting for it. Call it repeatedly: processes fork, change their cgroup
    /// and get resumed by others. A process that this one may not signal keeps running.
    pub fn freeze(&mut self, scope: &mut Scope, shim: i32) {
        self.is_paused = true;
        self.freeze_group(scope);
        let frozen = self.group.iter().flat_map(Group::members).into_set();
        for stat in scope.processes(shim).iter().filter(|it| !frozen.contains(&it.process.pid)) {
            self.suspend(stat.process);
        }
    }

    /// Ends the pause. Returns `false` if a part of it may still be paused, in which case the call must be repeated.
    pub fn thaw(&mut self) -> bool {
        self.traced
            .retain(|thread| sys::untrace(*thread).is_err() && Stat::read(*thread).is_some());
        self.is_paused = false;
        self.release();
        self.traced.is_empty() && (self.group.is_none() || self.in_suspension)
    }

    /// Begins to freeze the job's cgroup, and returns it if that is possible.
    pub fn begin_suspension(&mut self, scope: &Scope) -> Option<Group> {
        self.in_suspension = true;
        self.freeze_group(scope);
        self.group.clone()
    }

    pub fn end_suspension(&mut self) {
        self.in_suspension = false;
        self.release();
    }

    /// Sends SIGSTOP to a running thread of `process`.
    pub fn stop_thread(&mut self, process: Process, thread: i32) {
        if sys::stop_thread(process.pid, thread).is_ok() && !self.suspended.contains(&process) {
            self.suspended.push(process);
            self.changed_at = BootTime::now();
        }
    }

    fn freeze_group(&mut self, scope: &Scope) {
        if let Some(group) = scope.group.as_ref().filter(|group| group.set_frozen(true).is_ok()) {
            self.group.get_or_insert_with(|| group.clone());
        }
    }

    fn release(&mut self) {
        if self.is_paused || self.in_suspension {
            return;
        }
        // Children go first, so that a shell does not see its command as suspended.
        self.suspended.drain(..).rev().for_each(|process| drop(process.signal(Signal::CONT)));
        self.group.take_if(|group| group.set_frozen(false).is_ok() || !group.path.exists());
    }

    /// Each thread gets its own signal. The kernel passes a signal for the whole process to one thread, and the others would keep
    /// running while that one waits for a hung disk.
    fn suspend(&mut self, process: Process) {
        for thread in process.threads() {
            if self.traced.contains(&thread) {
                continue;
            }
            match process.thread(thread).filter(|stat| !stat.zombie) {
                // Tracing a running thread could block on its `exec`. Where tracing is forbidden, the next call stops it again.
                Some(stat) if stat.stopped => self.traced.extend(sys::trace(thread, true).ok()),
                Some(_) => self.stop_thread(process, thread),
                None => {}
            }
        }
    }
}
