//! Detects that the machine is about to terminate, as a spot instance does, and shortens jobs' grace periods to fit the time left.

use std::{fs, io, ops::Range, path::PathBuf, time::Duration};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Interval, MissedTickBehavior, interval},
};

use crate::agent::attempts::{lifecycle::end_reason, reconcile::StopCause};
use crate::agent::config::Config;
use crate::data::attempt_dir::{AttemptDir, Intent};
use crate::system::clock::{BootTime, wall_clock};
use drigs_core::model::{Millis, StopReason};

/// Watches for a termination notice from SIGUSR1, `--notice-file` or `--lifetime`.
pub struct Termination {
    signal: Signal,
    file: Option<PathBuf>,
    poll: Interval,
    /// Assumed time until the machine terminates, if a termination notice does not give one.
    default_notice: Millis,
    /// The time at which the machine terminates according to `--lifetime`.
    end: Option<BootTime>,
    /// The period from the notice that the machine will shut down to the shutdown itself. `None` if there was no notice. If there
    /// were several, this is the one with the earliest shutdown.
    period: Option<Range<BootTime>>,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time reserved before the machine terminates for sending the last job results to the leader.
const FINAL_REPORT_MARGIN: Millis = Millis::from_secs(5);
/// How long an idle worker keeps running after a termination notice, so that it can reject jobs that were already on their way to
/// it.
const LINGER: Millis = Millis::from_secs(10);

impl Termination {
    pub fn open(config: &Config) -> io::Result<Termination> {
        let mut poll = interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Termination {
            signal: signal(SignalKind::user_defined1())?,
            file: config.notice_file.clone(),
            poll,
            default_notice: config.notice,
            end: config.leaves_at.map(|at| BootTime::now() + at.since(wall_clock())),
            period: None,
        })
    }

    /// Waits for a notice that the machine will terminate, and returns the time left until it does. Cancel safe.
    pub async fn next_notice(&mut self) -> Millis {
        loop {
            tokio::select! {
                Some(()) = self.signal.recv() => return self.default_notice,
                _ = self.poll.tick() => if let Some(left) = self.find() {
                    return left;
                }
            }
        }
    }

    /// Returns the time until the machine terminates, if `--notice-file` has appeared or `--lifetime` is about to expire. Each of
    /// the two is reported only once.
    fn find(&mut self) -> Option<Millis> {
        if let Some(file) = self.file.take_if(|file| file.exists()) {
            let text = fs::read_to_string(file).unwrap_or_default();
            let parsed = Millis::parse(text.trim(), Millis::from_secs(1));
            return Some(parsed.unwrap_or(self.default_notice));
        }
        let now = BootTime::now();
        self.end.take_if(|end| end.since(now) <= self.default_notice).map(|end| end.since(now))
    }

    /// Records how long the machine has until it terminates. Returns `false` if an equal or earlier deadline is already known.
    pub fn announce(&mut self, left: Millis) -> bool {
        let now = BootTime::now();
        let is_earlier = self.period.as_ref().is_none_or(|known| now + left < known.end);
        if is_earlier {
            self.period = Some(now..now + left);
        }
        is_earlier
    }

    pub fn is_announced(&self) -> bool {
        self.period.is_some()
    }

    /// Whether the worker should exit after a termination notice, because the deadline has passed or no attempt is left.
    pub fn is_complete(&self, is_idle: bool) -> bool {
        let Some(period) = &self.period else { return false };
        let now = BootTime::now();
        now >= period.end || (is_idle && now.since(period.start) >= LINGER)
    }

    /// Returns the request that stops an executing attempt.
    pub fn intent(&self, cause: StopCause, dir: &AttemptDir, has_results: bool) -> Intent {
        let is_preempted = cause == StopCause::Ordered(StopReason::Preempted);
        let by = match cause {
            StopCause::Ordered(_) if is_preempted && self.is_announced() => {
                "the worker, because its machine is about to terminate"
            }
            StopCause::Ordered(StopReason::Requeue) => Intent::BY_REQUEUE,
            StopCause::Ordered(_) => "the controllers",
            StopCause::NotOurs => "the worker, because the task is no longer assigned to it",
        };
        let (reason, by) = (end_reason(cause), by.to_owned());
        let mut intent = Intent { reason, by, notice: Millis(0), grace: Millis(0) };
        // An unassigned attempt is killed at once, and only a preempted one gets time for a checkpoint.
        if cause != StopCause::NotOurs
            && let Ok(launch) = dir.prepared().map(|it| it.launch)
        {
            let notice = launch.checkpoints.and_then(|it| it.notice).filter(|_| is_preempted);
            let notice = notice.map_or(Millis(0), |notice| notice.before);
            (intent.notice, intent.grace) = self.fit(notice, launch.grace, has_results);
        }
        intent
    }

    /// Fits the stopping of a job into the time left before the machine terminates. Returns the job's time to save a checkpoint
    /// (`notice`) and its time to exit (`grace`), both shortened if necessary. If the job has results to upload, half of the time
    /// left is kept for the upload.
    pub fn fit(&self, notice: Millis, grace: Millis, has_results: bool) -> (Millis, Millis) {
        let Some(period) = &self.period else { return (notice, grace) };
        let left = period.end.since(BootTime::now());
        fit(if has_results { Millis(left.0 / 2) } else { left }, notice, grace)
    }
}

/// Shortens a job's time to checkpoint and its time to exit, so that both end before the machine terminates. The checkpoint gets
/// most of the time.
fn fit(left: Millis, notice: Millis, grace: Millis) -> (Millis, Millis) {
    let left = left - FINAL_REPORT_MARGIN.min(Millis(left.0 / 5));
    let max_grace = if notice > Millis(0) { Millis(left.0 / 4) } else { left };
    let grace = grace.min(max_grace);
    (notice.min(left - grace), grace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_periods_fit_into_the_remaining_time() {
        let fit = |left, notice, grace| {
            let seconds = Millis::from_secs;
            let (notice, grace) = fit(seconds(left), seconds(notice), seconds(grace));
            (notice.0 / 1000, grace.0 / 1000)
        };
        assert_eq!(fit(600, 120, 30), (120, 30));
        assert_eq!(fit(125, 120, 30), (90, 30));
        assert_eq!(fit(25, 120, 30), (15, 5));
        assert_eq!(fit(25, 0, 30), (0, 20));
        assert_eq!(fit(0, 120, 30), (0, 0));
    }
}
