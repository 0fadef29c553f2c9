//! Reuse of shims among the tasks of an array. For a task of a few milliseconds, forking a shim, faulting in its pages and tearing
//! it down cost more than the task itself.
//!
//! The launcher has a socket to each shim that may be reused. The shim sends one byte when it is idle, and closes the socket if it
//! cannot be reused. The launcher sends an idle shim the id of its next attempt.

use std::{
    io::{self, Read as _, Write as _},
    net::Shutdown,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    time::Duration,
};

use rustix::process::Pid;

use crate::system::sys;
use drigs_core::model::{AttemptId, JobId};

/// Maximum number of sockets to shims. Further shims exit after one attempt.
const MAX_SHIMS: usize = 128;
/// How long an idle shim waits for another attempt before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The launcher's list of the shims that may be reused. Dropping the list makes the idle shims exit.
#[derive(Debug, Default)]
pub struct Pool {
    shims: Vec<Entry>,
}

/// A shim's end of its socket to the launcher.
#[derive(Debug)]
pub struct Membership(UnixStream);

#[derive(Debug)]
struct Entry {
    /// A shim serves only one job, so its memory never holds the environment of another job or user.
    job: JobId,
    pid: Pid,
    socket: UnixStream,
    is_idle: bool,
}

impl Pool {
    /// Passes `attempt` to an idle shim of the same job, and returns that shim's pid. Returns `None` if there is no such shim.
    pub fn dispatch(&mut self, attempt: AttemptId) -> Option<Pid> {
        self.refresh();
        loop {
            let is_suitable = |shim: &Entry| shim.is_idle && shim.job == attempt.task.job;
            let shim = self.shims.iter_mut().find(|shim| is_suitable(shim))?;
            shim.is_idle = false;
            // The write fails if the shim has just timed out.
            if shim.socket.write_all(attempt.to_string().as_bytes()).is_ok() {
                return Some(shim.pid);
            }
        }
    }

    /// Creates the socket for a shim that is about to be forked for `attempt`: the end to [`insert`](Self::insert), and the shim's
    /// end. Returns `None` if the shim should exit after that attempt. The only task of a plain job has index 0.
    pub fn connect(&self, attempt: AttemptId) -> Option<(UnixStream, Membership)> {
        let is_wanted = attempt.task.index > 0 && self.shims.len() < MAX_SHIMS;
        let (launcher, shim) = is_wanted.then(UnixStream::pair)?.ok()?;
        Some((launcher, Membership(shim)))
    }

    pub fn insert(&mut self, job: JobId, pid: Pid, socket: UnixStream) {
        self.shims.push(Entry { job, pid, socket, is_idle: false });
    }

    /// Notes which shims have become idle, and forgets those that have closed their socket.
    fn refresh(&mut self) {
        let sockets: Vec<_> = self.shims.iter().map(|shim| shim.socket.as_fd()).collect();
        let readable = sys::poll_readable(&sockets, Duration::ZERO).unwrap_or_default();
        let mut readable = readable.into_iter();
        self.shims.retain_mut(|shim| {
            if readable.next() != Some(true) {
                return true;
            }
            shim.is_idle = matches!(shim.socket.read(&mut [0]), Ok(1));
            shim.is_idle
        });
    }
}

impl Membership {
    /// Tells the launcher that this shim is idle, and waits for the next attempt. Returns `None` if the shim should exit.
    pub fn next_attempt(&mut self) -> Option<AttemptId> {
        self.wait(IDLE_TIMEOUT).ok()?.parse().ok()
    }

    fn wait(&mut self, timeout: Duration) -> io::Result<String> {
        self.0.write_all(&[0])?;
        if !sys::wait_readable(self.0.as_fd(), timeout)? {
            // From now on the launcher's write fails. An attempt that was sent just before is still read, so none is lost.
            self.0.shutdown(Shutdown::Read)?;
        }
        let mut id = [0; 64];
        let length = self.0.read(&mut id)?;
        Ok(String::from_utf8_lossy(&id[..length]).into_owned())
    }
}

impl AsFd for Membership {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> AttemptId {
        text.parse().unwrap()
    }

    fn pool_with_one_shim() -> (Pool, Membership) {
        let mut pool = Pool::default();
        let (socket, shim) = pool.connect(id("7.1.1")).unwrap();
        pool.insert(JobId(7), Pid::INIT, socket);
        (pool, shim)
    }

    #[test]
    fn only_an_idle_shim_of_the_same_job_gets_an_attempt() {
        let (mut pool, mut shim) = pool_with_one_shim();
        assert_eq!(pool.dispatch(id("7.2.1")), None, "the shim is busy");
        let idle = std::thread::spawn(move || shim.wait(Duration::from_secs(600)).unwrap());
        assert!(
            sys::wait_readable(pool.shims[0].socket.as_fd(), Duration::from_secs(600)).unwrap()
        );
        assert_eq!(pool.dispatch(id("8.2.1")), None, "the attempt belongs to another job");
        assert_eq!(pool.dispatch(id("7.2.1")), Some(Pid::INIT));
        assert_eq!(pool.dispatch(id("7.3.1")), None, "the shim is busy again");
        assert_eq!(idle.join().unwrap(), "7.2.1");
    }

    #[test]
    fn a_shim_that_has_timed_out_gets_no_attempt() {
        let (mut pool, mut shim) = pool_with_one_shim();
        assert_eq!(shim.wait(Duration::ZERO).unwrap(), "");
        assert_eq!(pool.dispatch(id("7.2.1")), None);
    }

    #[test]
    fn the_shim_of_a_plain_job_is_not_kept() {
        assert!(Pool::default().connect(id("7.0.1")).is_none());
    }
}
