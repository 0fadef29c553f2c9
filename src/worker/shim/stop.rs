//! The escalation from a stop signal to SIGKILL. Does no I/O: the caller passes the time and sends the signals.

use crate::{model::Millis, worker::clock::BootTime};

/// Maximum grace period of processes that outlive the main process.
const LEFTOVERS_GRACE: Millis = Millis::from_secs(2);
const KILL_AGAIN_AFTER: Millis = Millis::from_secs(1);
const GIVE_UP_AFTER: Millis = Millis::from_secs(60);

#[derive(Debug)]
pub struct Escalation {
    /// Time to signal the main process group; `None` if that step is done or skipped.
    signal_main_at: Option<BootTime>,
    /// Time to signal the whole process tree; `None` if that step is done or skipped.
    signal_tree_at: Option<BootTime>,
    kill_at: BootTime,
    next_kill: BootTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopStep {
    /// Send the stop signal to the main process group.
    AskMain,
    /// Send the stop signal to all of the job's processes.
    AskTree,
    KillTree,
    GiveUp,
}

impl Escalation {
    /// Schedules the stop signal after `notice`, and SIGKILL after a further `grace`.
    pub fn new(now: BootTime, notice: Millis, grace: Millis) -> Escalation {
        let begin = now + notice;
        let kill_at = begin + grace;
        Escalation {
            signal_main_at: Some(begin),
            signal_tree_at: Some(begin + Millis(grace.0 / 2)),
            kill_at,
            next_kill: kill_at,
        }
    }

    /// Schedules the stop of processes that outlive the main process.
    pub fn for_leftovers(now: BootTime) -> Escalation {
        let kill_at = now + LEFTOVERS_GRACE;
        Escalation { signal_main_at: None, signal_tree_at: Some(now), kill_at, next_kill: kill_at }
    }

    /// Moves the deadlines earlier for a more urgent stop request. Never postpones them.
    pub fn shorten(&mut self, now: BootTime, notice: Millis, grace: Millis) {
        let begin = now + notice;
        self.signal_main_at = self.signal_main_at.map(|at| at.min(begin));
        self.signal_tree_at = self.signal_tree_at.map(|at| at.min(begin + Millis(grace.0 / 2)));
        self.kill_at = self.kill_at.min(begin + grace);
        self.next_kill = self.next_kill.min(self.kill_at.max(now));
    }

    /// Schedules an immediate signal for the remaining processes, because the main process has exited.
    pub fn main_ended(&mut self, now: BootTime) {
        self.shorten(now, Millis(0), LEFTOVERS_GRACE);
        self.signal_main_at = None;
        self.signal_tree_at = Some(now);
    }

    /// Returns the step that is due, if any. If several are due, skips to the most severe.
    pub fn advance(&mut self, now: BootTime) -> Option<StopStep> {
        if now >= self.kill_at + GIVE_UP_AFTER {
            return Some(StopStep::GiveUp);
        }
        if now >= self.next_kill {
            self.next_kill = now + KILL_AGAIN_AFTER;
            self.signal_main_at = None;
            self.signal_tree_at = None;
            return Some(StopStep::KillTree);
        }
        if self.signal_tree_at.is_some_and(|at| now >= at) {
            self.signal_main_at = None;
            self.signal_tree_at = None;
            return Some(StopStep::AskTree);
        }
        self.signal_main_at.take_if(|at| now >= *at).map(|_| StopStep::AskMain)
    }

    /// Returns the time of the next step.
    pub fn due(&self) -> BootTime {
        let next = self.next_kill.min(self.kill_at + GIVE_UP_AFTER);
        [self.signal_main_at, self.signal_tree_at].into_iter().flatten().fold(next, BootTime::min)
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    fn check(grace: u64, events: &str, expected: Expect) {
        check_with_notice(0, grace, events, expected);
    }

    /// Simulates ten seconds of escalation. Each line of `events` is `TIME hurry GRACE` or `TIME main-ended`.
    fn check_with_notice(notice: u64, grace: u64, events: &str, expected: Expect) {
        let mut escalation = Escalation::new(BootTime(0), Millis(notice), Millis(grace));
        let mut events = events.lines().map(Event::parse).peekable();
        let mut log = String::new();
        let mut now = BootTime(0);
        while now.0 <= 10_000 {
            while let Some(event) = events.next_if(|event| event.at <= now) {
                match event.hurry {
                    Some(grace) => escalation.shorten(now, Millis(0), grace),
                    None => escalation.main_ended(now),
                }
            }
            while let Some(step) = escalation.advance(now) {
                log.push_str(&format!("{} {step:?}\n", now.0));
            }
            now = events.peek().map_or(escalation.due(), |event| event.at.min(escalation.due()));
        }
        expected.assert_eq(&log);
    }

    struct Event {
        at: BootTime,
        hurry: Option<Millis>,
    }

    impl Event {
        fn parse(line: &str) -> Event {
            let words: Vec<&str> = line.split(' ').collect();
            let hurry = (words[1] == "hurry").then(|| Millis(words[2].parse().unwrap()));
            Event { at: BootTime(words[0].parse().unwrap()), hurry }
        }
    }

    #[test]
    fn signals_the_main_process_then_the_tree_then_kills() {
        check(
            8000,
            "",
            expect![[r#"
            0 AskMain
            4000 AskTree
            8000 KillTree
            9000 KillTree
            10000 KillTree
        "#]],
        );
    }

    #[test]
    fn a_checkpoint_notice_delays_all_steps() {
        check_with_notice(
            3000,
            4000,
            "",
            expect![[r#"
            3000 AskMain
            5000 AskTree
            7000 KillTree
            8000 KillTree
            9000 KillTree
            10000 KillTree
        "#]],
        );
        check_with_notice(
            8000,
            4000,
            "1000 hurry 4000",
            expect![[r#"
            1000 AskMain
            3000 AskTree
            5000 KillTree
            6000 KillTree
            7000 KillTree
            8000 KillTree
            9000 KillTree
            10000 KillTree
        "#]],
        );
    }

    #[test]
    fn no_grace_kills_at_once() {
        check(
            0,
            "",
            expect![[r#"
            0 KillTree
            1000 KillTree
            2000 KillTree
            3000 KillTree
            4000 KillTree
            5000 KillTree
            6000 KillTree
            7000 KillTree
            8000 KillTree
            9000 KillTree
            10000 KillTree
        "#]],
        );
    }

    #[test]
    fn later_requests_can_only_shorten_the_grace_period() {
        check(
            60_000,
            "1000 hurry 4000\n2000 hurry 50000",
            expect![[r#"
            0 AskMain
            3000 AskTree
            5000 KillTree
            6000 KillTree
            7000 KillTree
            8000 KillTree
            9000 KillTree
            10000 KillTree
        "#]],
        );
    }

    #[test]
    fn leftovers_are_signalled_at_once_and_killed_soon() {
        check(
            60_000,
            "3000 main-ended",
            expect![[r#"
            0 AskMain
            3000 AskTree
            5000 KillTree
            6000 KillTree
            7000 KillTree
            8000 KillTree
            9000 KillTree
            10000 KillTree
        "#]],
        );
    }

    #[test]
    fn gives_up_a_minute_after_the_first_kill() {
        let mut escalation = Escalation::new(BootTime(0), Millis(0), Millis(1000));
        assert_eq!(escalation.advance(BootTime(60_999)), Some(StopStep::KillTree));
        assert_eq!(escalation.advance(BootTime(61_000)), Some(StopStep::GiveUp));
    }
}
