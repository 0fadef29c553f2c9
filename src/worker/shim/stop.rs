//! The escalation from a stop signal to SIGKILL. Does no I/O: the caller passes the time and sends the signals.

use crate::system::clock::BootTime;
use drigs_core::model::Millis;

const KILL_AGAIN_AFTER: Millis = Millis::from_secs(1);
const GIVE_UP_AFTER: Millis = Millis::from_secs(60);

#[derive(Debug)]
pub struct Escalation {
    /// When to send the stop signal; `None` if it was already sent or is no longer needed.
    signal_at: Option<BootTime>,
    kill_at: BootTime,
    next_kill: BootTime,
    /// The grace period of the request that has set the time of the kill.
    pub grace: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopStep {
    Signal,
    KillTree,
    GiveUp,
}

impl Escalation {
    /// Schedules the signals that stop a job. The job first gets the time `notice` to save a checkpoint. It then receives the
    /// stop signal, and has the time `grace` to exit before SIGKILL.
    pub fn new(now: BootTime, notice: Millis, grace: Millis) -> Escalation {
        let begin = now + notice;
        let kill_at = begin + grace;
        Escalation { signal_at: Some(begin), kill_at, next_kill: kill_at, grace }
    }

    /// Moves the deadlines earlier for a more urgent stop request. Never postpones them.
    pub fn shorten(&mut self, now: BootTime, notice: Millis, grace: Millis) {
        let begin = now + notice;
        self.signal_at = self.signal_at.map(|at| at.min(begin));
        if begin + grace < self.kill_at {
            (self.kill_at, self.grace) = (begin + grace, grace);
        }
        self.next_kill = self.next_kill.min(self.kill_at.max(now));
    }

    /// Ends the notice period once the main process has exited. The remaining processes keep the whole grace period.
    pub fn main_ended(&mut self, now: BootTime) {
        if let Some(at) = self.signal_at {
            self.shorten(now, Millis(0), self.kill_at.since(at));
        }
    }

    /// Returns the action to take now to stop the job, or `None` if it is too early. If several are overdue, returns only the
    /// last, for example SIGKILL without the earlier stop signal.
    pub fn advance(&mut self, now: BootTime) -> Option<StopStep> {
        if now >= self.kill_at + GIVE_UP_AFTER {
            return Some(StopStep::GiveUp);
        }
        if now >= self.next_kill {
            self.next_kill = now + KILL_AGAIN_AFTER;
            self.signal_at = None;
            return Some(StopStep::KillTree);
        }
        self.signal_at.take_if(|at| now >= *at).map(|_| StopStep::Signal)
    }

    /// Returns when the next step of stopping the job, such as sending SIGKILL, is due.
    pub fn due(&self) -> BootTime {
        let next = self.next_kill.min(self.kill_at + GIVE_UP_AFTER);
        self.signal_at.map_or(next, |at| at.min(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    enum Event {
        Shorten { grace: u64 },
        MainEnded,
    }

    /// Simulates ten seconds. Expects exactly the `signals`, and then a SIGKILL every second from `first_kill` on.
    #[track_caller]
    fn check(notice: u64, grace: u64, events: &[(u64, Event)], signals: &str, first_kill: u64) {
        let mut escalation = Escalation::new(BootTime(0), Millis(notice), Millis(grace));
        let mut events = events.iter().peekable();
        let mut log = Vec::new();
        let mut now = BootTime(0);
        while now.0 <= 10_000 {
            while let Some((_, event)) = events.next_if(|(at, _)| *at <= now.0) {
                match event {
                    Event::Shorten { grace } => escalation.shorten(now, Millis(0), Millis(*grace)),
                    Event::MainEnded => escalation.main_ended(now),
                }
            }
            while let Some(step) = escalation.advance(now) {
                log.push(format!("{} {step:?}", now.0));
            }
            now = escalation.due().min(BootTime(events.peek().map_or(u64::MAX, |(at, _)| *at)));
        }
        let kills = (first_kill..=10_000).step_by(1000).map(|at| format!("{at} KillTree"));
        let expected = signals.split_terminator(", ").map(str::to_owned).chain(kills);
        assert_eq!(log, expected.collect::<Vec<_>>());
    }

    #[test]
    fn signals_once_and_then_kills() {
        check(0, 8000, &[], "0 Signal", 8000);
    }

    #[test]
    fn a_checkpoint_notice_delays_all_steps() {
        check(3000, 4000, &[], "3000 Signal", 7000);
        let events = [(1000, Event::Shorten { grace: 4000 })];
        check(8000, 4000, &events, "1000 Signal", 5000);
    }

    #[test]
    fn no_grace_kills_at_once() {
        check(0, 0, &[], "", 0);
    }

    #[test]
    fn later_requests_can_only_shorten_the_grace_period() {
        let events =
            [(1000, Event::Shorten { grace: 4000 }), (2000, Event::Shorten { grace: 50_000 })];
        check(0, 60_000, &events, "0 Signal", 5000);
    }

    #[test]
    fn the_end_of_the_main_process_leaves_the_whole_grace_period() {
        check(0, 8000, &[(3000, Event::MainEnded)], "0 Signal", 8000);
        check(60_000, 4000, &[(3000, Event::MainEnded)], "3000 Signal", 7000);
    }

    #[test]
    fn gives_up_a_minute_after_the_first_kill() {
        let mut escalation = Escalation::new(BootTime(0), Millis(0), Millis(1000));
        assert_eq!(escalation.advance(BootTime(60_999)), Some(StopStep::KillTree));
        assert_eq!(escalation.advance(BootTime(61_000)), Some(StopStep::GiveUp));
    }
}
