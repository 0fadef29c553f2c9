//! Freezes and thaws all of a job's processes: through Docker, the job's cgroup, or else SIGSTOP.

use std::io;

use rustix::process::Signal;

use super::tree;
use crate::model::Millis;
use crate::worker::{attempt_dir::Launch, cgroup::Group, clock::BootTime, process::Process};

#[derive(Debug, Default)]
pub struct Freezer {
    frozen_since: Option<BootTime>,
    /// The processes that were suspended with SIGSTOP, parents first.
    suspended: Vec<Process>,
    /// Total time for which the job has been frozen, excluding a freeze in progress.
    pub frozen_for: Millis,
    pub thawed_at: BootTime,
}

/// Maximum number of passes over a job's process tree to suspend the processes that were forked during the previous pass.
const MAX_PASSES: usize = 16;

impl Freezer {
    pub fn is_frozen(&self) -> bool {
        self.frozen_since.is_some()
    }

    /// Suspends all of the job's processes.
    ///
    /// # Errors
    /// A process may still be running, so the caller must kill the job.
    pub fn freeze(&mut self, launch: &Launch, now: BootTime) -> io::Result<()> {
        self.frozen_since = Some(now);
        if let Some(container) = &launch.container {
            return container.set_paused(true);
        }
        match cgroup(launch).is_some_and(|group| group.set_frozen(true).is_ok()) {
            true => Ok(()),
            false => self.suspend_tree(),
        }
    }

    /// Lets the job continue, and returns how long it was frozen.
    ///
    /// # Errors
    /// The job may still be frozen. The call can be repeated.
    pub fn thaw(&mut self, launch: &Launch, now: BootTime) -> io::Result<Millis> {
        match (&launch.container, cgroup(launch)) {
            (Some(container), _) => container.set_paused(false)?,
            (None, Some(group)) if self.suspended.is_empty() => group.set_frozen(false)?,
            // Children go first, so that a shell does not see its command as suspended.
            (None, _) => self.suspended.iter().rev().try_for_each(|it| it.signal(Signal::CONT))?,
        }
        let length = self.frozen_since.take().map_or(Millis(0), |since| now.since(since));
        self.suspended.clear();
        (self.frozen_for, self.thawed_at) = (self.frozen_for + length, now);
        Ok(length)
    }

    /// Suspends every process of the job, except those that the job has suspended itself.
    fn suspend_tree(&mut self) -> io::Result<()> {
        for _ in 0..MAX_PASSES {
            let mut running = tree::alive();
            running.retain(|it| !self.suspended.contains(it) && !it.is_stopped());
            if running.is_empty() {
                return Ok(());
            }
            running.iter().try_for_each(|process| process.signal(Signal::STOP))?;
            self.suspended.extend(running);
        }
        Err(io::Error::other("the job keeps creating processes faster than they can be suspended"))
    }
}

fn cgroup(launch: &Launch) -> Option<&Group> {
    launch.groups.iter().find(|group| group.kind.can_kill())
}
