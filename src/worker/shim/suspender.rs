//! The shim's side of a [suspension](crate::data::suspension): it passes the request to the [`Watchdog`], ends the suspension when
//! the job must stop, and keeps it from counting as a stall.

use std::{
    net::Shutdown,
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::net::UnixStream,
    },
    rc::Rc,
    time::Duration,
};

use super::watchdog::Watchdog;
use crate::data::suspension::answer;
use crate::system::{clock::BootTime, sys};
use drigs_core::model::Millis;

pub struct Suspender {
    watchdog: Rc<Watchdog>,
    /// During a suspension, its start and a socket that the watchdog closes at its end.
    current: Option<(BootTime, UnixStream)>,
    /// The job's last activity, moved by the suspensions that have ended since.
    active_at: BootTime,
}

/// How long the shim waits for the end of a suspension that it has interrupted.
const END_TIMEOUT: Duration = Duration::from_secs(1);

impl Suspender {
    pub fn new(watchdog: Rc<Watchdog>) -> Suspender {
        Suspender { watchdog, current: None, active_at: BootTime::default() }
    }

    pub fn is_active(&self) -> bool {
        self.current.is_some()
    }

    /// Returns a descriptor that becomes readable when the suspension ends.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.current.as_ref().map(|(_, socket)| socket.as_fd())
    }

    /// Has the job suspended for `agent`. That ends an earlier suspension.
    pub fn begin(&mut self, agent: &UnixStream) {
        self.interrupt();
        if self.is_active() {
            return answer(agent, Err("the job's previous suspension has not ended"));
        }
        match self.watchdog.suspend(agent) {
            Ok(socket) => self.current = Some((BootTime::now(), socket)),
            Err(error) => answer(agent, Err(&error.to_string())),
        }
    }

    /// Lets the job continue, and waits until it does.
    pub fn interrupt(&mut self) {
        self.current.iter().for_each(|(_, socket)| drop(socket.shutdown(Shutdown::Write)));
        self.wait(END_TIMEOUT);
    }

    /// Notices the end of a suspension. `active_at` is the time of the job's last activity.
    pub fn check(&mut self, active_at: BootTime) {
        self.active_at = self.active_at.max(active_at);
        self.wait(Duration::ZERO);
    }

    /// Moves the time of the job's last activity by the suspensions since then.
    pub fn discount(&self, active_at: BootTime, now: BootTime) -> BootTime {
        let length = self.current.as_ref().map_or(Millis(0), |(began, _)| now.since(*began));
        (self.active_at.max(active_at) + length).min(now)
    }

    fn wait(&mut self, timeout: Duration) {
        if self.descriptor().is_some_and(|it| sys::wait_readable(it, timeout).unwrap_or(false)) {
            self.active_at = self.discount(self.active_at, BootTime::now());
            self.current = None;
        }
    }
}
