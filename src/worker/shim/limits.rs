//! A job's clock, and the limits that count on it: the time limit, the checkpoint signal before it, and the stall timeout. No I/O.
//!
//! The clock starts when the setup ends, or at the common start of a coordinated attempt. It stands still while the job is paused.

use crate::data::attempt_dir::{Launch, StopCause};
use crate::data::control::GangState;
use crate::data::settings::setup::MAX_SETUP_TIME;
use crate::system::clock::BootTime;
use drigs_core::model::{Barrier, EndReason, Millis, Progress};

#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    pub time_limit: Option<Millis>,
    /// The time from the checkpoint signal to the time limit.
    pub notice: Option<Millis>,
    pub stall_after: Option<Millis>,
    pub has_setup: bool,
    pub is_coordinated: bool,
    /// Whether a stall needs the silence of all nodes.
    pub shares_stall: bool,
}

/// What the shim sees of the job at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub now: BootTime,
    /// The total length of the pauses that have ended.
    pub paused_for: Millis,
    /// The time of the last output, or the end of the last pause if that is later.
    pub active_at: BootTime,
}

/// A limit that the job has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    CheckpointSignal,
    TimeLimit,
    SetupTimeout,
    Stall(Millis),
}

#[derive(Debug)]
pub struct Limits {
    settings: Settings,
    started: BootTime,
    phase: Phase,
    /// The progress of all nodes together.
    common: Option<Progress>,
    is_notified: bool,
    is_timed_out: bool,
    is_stalled: bool,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Setup,
    /// The node has waited for the others since this time. Their own timeouts bound that wait.
    Ready(BootTime),
    Command {
        /// The time from which the time limit counts.
        start: BootTime,
        /// When the command began on this node.
        began: BootTime,
        earlier_pauses: Millis,
    },
}

impl Due {
    /// Returns why the job must stop, or `None` if it only gets its checkpoint signal.
    pub fn stop_cause(self) -> Option<(StopCause, String)> {
        Some(match self {
            Due::CheckpointSignal => return None,
            Due::TimeLimit => (StopCause::Timeout, String::from("the time limit")),
            Due::SetupTimeout => (
                StopCause::Intent(EndReason::Timeout),
                format!("the job's setup took longer than the limit of {MAX_SETUP_TIME}"),
            ),
            Due::Stall(time) => (StopCause::Stall, format!("nothing was printed for {time}")),
        })
    }
}

impl Settings {
    pub fn of(launch: &Launch) -> Settings {
        Settings {
            time_limit: launch.time_limit,
            notice: launch.checkpoints.as_ref().and_then(|it| Some(it.notice?.before)),
            stall_after: launch.stall_after,
            has_setup: launch.setup.is_some(),
            is_coordinated: launch.is_coordinated(),
            // The output of a job's steps goes to its first node, which thus decides alone.
            shares_stall: launch.is_coordinated() && launch.steps.is_none(),
        }
    }
}

impl Limits {
    pub fn new(settings: Settings, started: BootTime) -> Limits {
        let phase = match settings.has_setup {
            true => Phase::Setup,
            false => Phase::Command { start: started, began: started, earlier_pauses: Millis(0) },
        };
        let (is_notified, is_timed_out, is_stalled) = (false, false, false);
        Limits { settings, started, phase, common: None, is_notified, is_timed_out, is_stalled }
    }

    /// Starts the clock if the command may begin, and returns whether this call has started it. `is_ready` says whether the setup
    /// has ended on this node, and `gang` is the leader's latest word on the other nodes.
    pub fn advance(&mut self, at: Reading, is_ready: bool, gang: Option<GangState>) -> bool {
        self.common = gang.map(|it| it.progress);
        if is_ready && matches!(self.phase, Phase::Setup) {
            self.phase = Phase::Ready(at.now);
        }
        let Phase::Ready(since) = self.phase else { return false };
        let start = match gang {
            _ if !self.settings.is_coordinated => at.now,
            Some(gang) if is_ready => gang.started.max(since).min(at.now),
            Some(_) | None => return false,
        };
        self.phase = Phase::Command { start, began: at.now, earlier_pauses: at.paused_for };
        true
    }

    /// Returns the time from the shim's start to the command's, or zero until then.
    pub fn lead_time(&self) -> Millis {
        let Phase::Command { began, .. } = self.phase else { return Millis(0) };
        began.since(self.started)
    }

    /// Applies a `drigs update`. The checkpoint signal is sent again, unless its new time has passed.
    pub fn set_time_limit(&mut self, at: Reading, limit: Option<Millis>) {
        if std::mem::replace(&mut self.settings.time_limit, limit) != limit {
            self.is_notified &= self.notice_at(at).is_some_and(|time| at.now >= time);
        }
    }

    /// Returns the next limit that the job has reached. Each is returned once.
    pub fn take_due(&mut self, at: Reading, is_stopping: bool) -> Option<Due> {
        let (_, due) = self.pending(at, is_stopping).find(|(time, _)| at.now >= *time)?;
        match due {
            Due::CheckpointSignal => self.is_notified = true,
            Due::TimeLimit | Due::SetupTimeout => self.is_timed_out = true,
            Due::Stall(_) => self.is_stalled = true,
        }
        Some(due)
    }

    pub fn next_due(&self, at: Reading, is_stopping: bool) -> Option<BootTime> {
        self.pending(at, is_stopping).map(|(time, _)| time).min()
    }

    /// Returns what a node of a coordinated attempt reports to the leader once it is ready.
    pub fn progress(&self, at: Reading) -> Option<Progress> {
        let is_silent = self.silent_at(at).is_some_and(|time| at.now >= time);
        let barrier = match self.phase {
            _ if !self.settings.is_coordinated => return None,
            Phase::Setup => return None,
            _ if self.is_stalled => Barrier::Stalled,
            _ if !(is_silent && self.settings.shares_stall) => Barrier::Ready,
            _ if self.have_all_reached(Barrier::Silent) => Barrier::Stalled,
            Phase::Ready(_) | Phase::Command { .. } => Barrier::Silent,
        };
        Some(Progress { barrier, paused_for: self.own_pauses(at) })
    }

    fn pending(&self, at: Reading, is_stopping: bool) -> impl Iterator<Item = (BootTime, Due)> {
        let notice = self.notice_at(at).filter(|_| !self.is_notified && !is_stopping);
        let timeout = match self.phase {
            Phase::Setup => Some(self.started + at.paused_for + MAX_SETUP_TIME),
            Phase::Ready(_) | Phase::Command { .. } => None,
        };
        let may_stall = !self.settings.shares_stall || self.have_all_reached(Barrier::Stalled);
        let stall = self.silent_at(at).filter(|_| may_stall && !self.is_stalled);
        let all = [
            notice.zip(Some(Due::CheckpointSignal)),
            self.time_limit_at(at).filter(|_| !self.is_timed_out).zip(Some(Due::TimeLimit)),
            timeout.filter(|_| !self.is_timed_out).zip(Some(Due::SetupTimeout)),
            stall.zip(self.settings.stall_after.map(Due::Stall)),
        ];
        all.into_iter().flatten()
    }

    fn have_all_reached(&self, barrier: Barrier) -> bool {
        self.common.is_some_and(|it| it.barrier >= barrier)
    }

    fn own_pauses(&self, at: Reading) -> Millis {
        let Phase::Command { earlier_pauses, .. } = self.phase else { return Millis(0) };
        at.paused_for - earlier_pauses
    }

    /// Returns the time from which the time limit counts, moved by the pauses.
    fn origin(&self, at: Reading) -> Option<BootTime> {
        let Phase::Command { start, .. } = self.phase else { return None };
        Some(start + self.own_pauses(at).max(self.common.map_or(Millis(0), |it| it.paused_for)))
    }

    fn time_limit_at(&self, at: Reading) -> Option<BootTime> {
        Some(self.origin(at)? + self.settings.time_limit?)
    }

    fn notice_at(&self, at: Reading) -> Option<BootTime> {
        let (limit, notice) = self.settings.time_limit.zip(self.settings.notice)?;
        Some(self.origin(at)? + Millis(limit.0.saturating_sub(notice.0)))
    }

    fn silent_at(&self, at: Reading) -> Option<BootTime> {
        let Phase::Command { began, .. } = self.phase else { return None };
        Some(at.active_at.max(began) + self.settings.stall_after?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;

    fn at(seconds: u64) -> Reading {
        Reading { now: BootTime(seconds * 1000), paused_for: Millis(0), active_at: BootTime(0) }
    }

    fn gang(started: u64, barrier: Barrier, paused: u64) -> Option<GangState> {
        let progress = Progress { barrier, paused_for: Millis::from_secs(paused) };
        Some(GangState { started: at(started).now, progress })
    }

    /// Returns a node that is ready at the time 0, with a limit of 30 s, a signal 8 s before it, and `stall_after`.
    fn ready(is_coordinated: bool, stall_after: Option<u64>) -> Limits {
        let settings = Settings {
            time_limit: Some(Millis::from_secs(30)),
            notice: Some(Millis::from_secs(8)),
            stall_after: stall_after.map(Millis::from_secs),
            has_setup: true,
            is_coordinated,
            shares_stall: is_coordinated,
        };
        let mut limits = Limits::new(settings, BootTime(0));
        assert_eq!(limits.advance(at(0), true, None), !is_coordinated);
        limits
    }

    /// Returns the limits that are reached in the minute from `first` on.
    fn reached(limits: &mut Limits, first: Reading) -> Vec<(u64, Due)> {
        let readings =
            (0..60).map(|it| Reading { now: first.now + Millis::from_secs(it), ..first });
        readings.filter_map(|it| Some((it.now.0 / 1000, limits.take_due(it, false)?))).collect()
    }

    #[test]
    fn only_a_node_in_its_own_setup_times_out_before_the_start() {
        assert_eq!(ready(true, Some(6)).next_due(at(9 * HOUR), false), None);
        let mut late = Limits::new(ready(true, Some(6)).settings, BootTime(0));
        assert_eq!(late.progress(at(HOUR)), None);
        assert_eq!(reached(&mut late, at(6 * HOUR - 9)), [(6 * HOUR, Due::SetupTimeout)]);
    }

    #[test]
    fn the_limits_count_from_the_common_start_whenever_a_node_learns_of_it() {
        for learned in [100, 115] {
            let mut limits = ready(true, None);
            assert!(limits.advance(at(learned), true, gang(100, Barrier::Ready, 0)));
            let expected = [(122, Due::CheckpointSignal), (130, Due::TimeLimit)];
            assert_eq!(reached(&mut limits, at(learned)), expected);
        }
    }

    #[test]
    fn the_longest_pause_of_any_node_since_the_start_moves_the_limits() {
        for (own, others, end) in [(0, 0, 140), (5, 0, 145), (0, 5, 145), (3, 5, 145)] {
            let mut limits = ready(true, None);
            let paused = |pause: u64| Reading { paused_for: Millis::from_secs(pause), ..at(110) };
            limits.advance(paused(50), true, gang(110, Barrier::Ready, others));
            assert_eq!(limits.progress(paused(50 + own)).unwrap().paused_for.0, own * 1000);
            assert_eq!(reached(&mut limits, paused(50 + own))[1], (end, Due::TimeLimit));
        }
    }

    #[test]
    fn a_silent_node_stops_only_when_all_have_confirmed_the_stall() {
        let stall = Some(Due::Stall(Millis::from_secs(6)));
        for (common, printed, own, due) in [
            (Barrier::Ready, 0, Barrier::Silent, None),
            (Barrier::Silent, 0, Barrier::Stalled, None),
            (Barrier::Silent, 105, Barrier::Ready, None),
            (Barrier::Stalled, 0, Barrier::Stalled, stall),
        ] {
            let mut limits = ready(true, Some(6));
            limits.advance(at(100), true, gang(100, common, 0));
            assert_eq!(limits.progress(at(105)).unwrap().barrier, Barrier::Ready);
            let now = Reading { active_at: at(printed).now, ..at(106) };
            assert_eq!(limits.progress(now).unwrap().barrier, own);
            assert_eq!(limits.take_due(now, false), due);
        }
    }

    #[test]
    fn a_single_node_decides_alone_and_gets_the_signal_again_for_a_longer_limit() {
        let mut limits = ready(false, Some(6));
        assert_eq!(limits.progress(at(9)), None);
        assert_eq!(limits.take_due(at(6), false), Some(Due::Stall(Millis::from_secs(6))));
        assert_eq!(limits.take_due(at(22), false), Some(Due::CheckpointSignal));
        limits.set_time_limit(at(25), Some(Millis::from_secs(31)));
        assert_eq!(limits.take_due(at(25), false), None);
        limits.set_time_limit(at(25), Some(Millis::from_secs(50)));
        let expected = [(42, Due::CheckpointSignal), (50, Due::TimeLimit)];
        assert_eq!(reached(&mut limits, at(25)), expected);
    }
}
