//! A machine that ends soon: what runs here is given back while there is time.

use std::{fs, io, path::PathBuf, time::Duration};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Interval, MissedTickBehavior, interval},
};
use tracing::warn;

use super::Agent;
use crate::model::{Assignment, AttemptId, Millis, StopReason};
use crate::worker::{
    clock::{BootTime, wall_clock},
    config::Config,
    reconcile::StopCause,
};

/// Where a machine's end is announced.
#[derive(Debug)]
pub(super) struct Notices {
    signal: Signal,
    file: Option<PathBuf>,
    poll: Interval,
    /// What is left after a notice that does not say.
    default_notice: Millis,
    /// As the worker has announced it itself.
    end: Option<BootTime>,
}

/// Since when a machine is known to end, and when it does.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaving {
    since: BootTime,
    until: BootTime,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For the controllers to hear how the last attempt ended.
const FINAL_REPORT_MARGIN: Millis = Millis::from_secs(5);
/// For what is on its way here to come, and to be turned away.
const LINGER: Millis = Millis::from_secs(10);

impl Notices {
    pub fn open(config: &Config) -> io::Result<Notices> {
        let mut poll = interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Notices {
            signal: signal(SignalKind::user_defined1())?,
            file: config.notice_file.clone(),
            poll,
            default_notice: config.notice,
            end: config.leaves_at.map(|at| BootTime::now() + at.since(wall_clock())),
        })
    }

    /// Waits for one, and says how much time is left. May be dropped and called again.
    pub async fn next(&mut self) -> Millis {
        loop {
            tokio::select! {
                Some(()) = self.signal.recv() => return self.default_notice,
                _ = self.poll.tick() => if let Some(left) = self.find() {
                    return left;
                }
            }
        }
    }

    /// Each is told once.
    fn find(&mut self) -> Option<Millis> {
        if let Some(file) = self.file.take_if(|file| file.exists()) {
            let text = fs::read_to_string(file).unwrap_or_default();
            let parsed = Millis::parse(text.trim(), Millis::from_secs(1));
            return Some(parsed.unwrap_or(self.default_notice));
        }
        let now = BootTime::now();
        self.end.take_if(|end| end.since(now) <= self.default_notice).map(|end| end.since(now))
    }
}

impl Agent {
    /// Stops all that runs here, with a notice, without waiting for the controllers: they may be out of reach.
    pub(super) async fn leave(&mut self, left: Millis) {
        let now = BootTime::now();
        let until = now + left;
        if self.leaving.is_some_and(|known| known.until <= until) {
            return;
        }
        warn!(%left, "termination notice received; stopping all jobs so that they can be requeued");
        self.leaving = Some(Leaving { since: now, until });
        self.dirty = true;
        let live = self.attempts.iter().filter(|(_, entry)| entry.outcome.is_none());
        for attempt in live.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
            self.stop(attempt, StopCause::Ordered(StopReason::Preempted)).await;
        }
    }

    /// What is to stop for another reason than before is told so: one that makes room and is cancelled then needs no checkpoint.
    pub(super) fn renew_stops(&mut self, orders: &[Assignment]) {
        for order in orders.iter().filter(|order| order.stop.is_some()) {
            let before = self.orders.iter().find(|before| before.attempt == order.attempt);
            let is_new = before.is_some_and(|before| before.stop != order.stop);
            if let Some(entry) = self.attempts.get_mut(&order.attempt).filter(|_| is_new) {
                entry.stopping = false;
            }
        }
    }

    /// Whether the time is over, or all is given back.
    pub(super) fn has_left(&self) -> bool {
        let now = BootTime::now();
        let is_idle = |it: Leaving| self.attempts.is_empty() && now.since(it.since) >= LINGER;
        self.leaving.is_some_and(|leaving| now >= leaving.until || is_idle(leaving))
    }

    /// Why nothing is started here for now.
    pub(super) fn obstacle(&self) -> Option<String> {
        match self.leaving {
            Some(_) => Some(String::from("the machine is about to terminate")),
            None => self.resting().map(|unwell| unwell.why.clone()),
        }
    }

    /// How long an attempt is given from the signal that asks for a checkpoint to the one that stops it, and from there to
    /// SIGKILL.
    pub(super) fn time_to_stop(&self, attempt: AttemptId, cause: StopCause) -> (Millis, Millis) {
        let goes_on = match cause {
            StopCause::Ordered(reason) => reason == StopReason::Preempted,
            StopCause::NotOurs => return (Millis(0), Millis(0)),
        };
        let Ok(prepared) = self.supervisor.dir().attempt(attempt).prepared() else {
            return (Millis(0), Millis(0));
        };
        let notice = prepared.launch.checkpoints.and_then(|it| it.notice).filter(|_| goes_on);
        let notice = notice.map_or(Millis(0), |notice| notice.before);
        match self.leaving {
            Some(Leaving { until, .. }) => {
                fit(until.since(BootTime::now()), notice, prepared.launch.grace)
            }
            None => (notice, prepared.launch.grace),
        }
    }
}

/// Less of both where there is not enough time, and most of it for the checkpoint.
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
