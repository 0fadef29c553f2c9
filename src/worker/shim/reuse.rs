//! Decides whether a shim may supervise another task of its array after the current one.
//!
//! The agent signals and measures a shim by its pid, so the pid must never stand for two attempts at once. A shim is therefore
//! reused only if it has not announced its attempt's start to the agent, and was not asked to stop the attempt.

use std::{collections::VecDeque, io, time::Duration};

use rustix::process::Signal;

use super::pool::Membership;
use super::scratch::Mounts;
use crate::data::attempt_dir::{AttemptDir, Launch};
use crate::system::clock::BootTime;
use crate::system::sys::{self, Reaped};
use drigs_core::model::{AttemptId, Millis};

/// How long a shim that may be reused waits before it announces its attempt's start. An attempt that ends sooner reports only its
/// end.
pub const ANNOUNCE_DELAY: Millis = Millis(20);
/// How long a reused shim waits for the controllers to commit a result, which makes it needless to sync the exit record.
const SYNC_DELAY: Millis = Millis(500);

/// The state that a shim keeps from one attempt to the next.
#[derive(Debug)]
pub struct Reuse {
    /// `None` if the shim exits after its current attempt.
    membership: Option<Membership>,
    /// The CPU time of the shim's earlier attempts.
    pub prior_cpu: Duration,
    pub mounts: Mounts,
    /// The attempts whose exit records are not synced, oldest first.
    unsynced: VecDeque<(BootTime, AttemptDir)>,
}

impl Reuse {
    pub fn new(membership: Option<Membership>) -> Reuse {
        Reuse {
            membership,
            prior_cpu: Duration::ZERO,
            mounts: Mounts::default(),
            unsynced: VecDeque::new(),
        }
    }

    pub fn is_possible(&self) -> bool {
        self.membership.is_some()
    }

    /// Makes the shim exit after its current attempt.
    pub fn disable(&mut self) {
        self.membership = None;
    }

    /// Waits for the shim's next attempt. Returns `None` if the shim should exit, which includes the case that a child process or a
    /// signal is left over from the previous attempt.
    pub fn next_attempt(&mut self) -> Option<AttemptId> {
        let membership = self.membership.as_mut()?;
        let mut pending = std::iter::from_fn(|| sys::wait_signal(Duration::ZERO));
        let is_clean = matches!(sys::reap(), Reaped::NoChildren)
            && pending.all(|signal| signal == Signal::CHILD.as_raw());
        is_clean.then(|| membership.next_attempt())?
    }

    /// Leaves the exit record of `dir` to a later [`sync`](Self::sync), and syncs those that are overdue.
    pub fn sync_later(&mut self, dir: AttemptDir) -> io::Result<()> {
        self.unsynced.push_back((BootTime::now(), dir));
        self.sync_older(SYNC_DELAY)
    }

    /// Syncs the exit records of the earlier attempts that the agent has not archived.
    pub fn sync(&mut self) -> io::Result<()> {
        self.sync_older(Millis(0))
    }

    fn sync_older(&mut self, age: Millis) -> io::Result<()> {
        while self.unsynced.front().is_some_and(|it| BootTime::now().since(it.0) >= age) {
            self.unsynced.pop_front().iter().try_for_each(|it| it.1.sync_exit())?;
        }
        Ok(())
    }
}

/// Whether an attempt is a single native process without GPUs or helper processes. Other attempts announce their start at once.
pub fn is_simple(launch: &Launch) -> bool {
    launch.ranks.is_empty()
        && launch.held.gpus.is_empty()
        && launch.container.is_none()
        && launch.steps.is_none()
        && launch.stdio.is_none()
        && launch.setup.is_none()
        && launch.hooks.is_empty()
}
