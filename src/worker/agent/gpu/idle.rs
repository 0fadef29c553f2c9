//! Warns or stops jobs whose GPUs stay idle for longer than their queue allows. Does no I/O: the caller supplies the GPU
//! utilization and the time.

use std::{collections::BTreeMap, mem};

use super::guard::Verdict;
use crate::system::clock::BootTime;
use drigs_core::model::{AttemptId, IdleGpuRule, Millis};

/// Tracks for how long each attempt's GPUs have been idle.
#[derive(Debug, Default)]
pub struct IdleGuard {
    idle: BTreeMap<AttemptId, IdlePeriod>,
    checked_at: BootTime,
}

/// A running attempt's GPU utilization at one poll, with the policy that says how long its GPUs may stay idle.
#[derive(Debug)]
pub struct Observation {
    pub attempt: AttemptId,
    pub rule: IdleGpuRule,
    /// The utilization of the attempt's busiest GPU in percent, or `None` if any of its GPUs has unknown utilization.
    pub utilization: Option<u32>,
}

#[derive(Debug)]
struct IdlePeriod {
    rule: IdleGpuRule,
    since: BootTime,
    warned_at: Option<BootTime>,
}

/// The highest utilization, in percent, at which a GPU counts as idle.
pub(super) const MAX_IDLE_PERCENT: u32 = 1;
/// Maximum time between two utilization checks. After a longer gap, idle time is counted from zero again, because the GPUs may have
/// been busy meanwhile.
pub(super) const MAX_GAP: Millis = Millis::from_secs(10);

impl IdleGuard {
    /// Returns the attempts to warn or stop because their GPUs have been idle too long. An attempt that must stop is returned at
    /// every check until it has ended.
    pub fn check(
        &mut self,
        attempts: Vec<Observation>,
        now: BootTime,
    ) -> Vec<(AttemptId, Verdict)> {
        let mut before = mem::take(&mut self.idle);
        if now.since(mem::replace(&mut self.checked_at, now)) > MAX_GAP {
            before.clear();
        }
        let mut verdicts = Vec::new();
        for Observation { attempt, rule, utilization } in attempts {
            if utilization.is_none_or(|percent| percent > MAX_IDLE_PERCENT) {
                continue;
            }
            // A changed rule starts a new period, so that the job is always warned under the rule that stops it.
            let period = before.remove(&attempt).filter(|period| period.rule == rule);
            let mut period = period.unwrap_or(IdlePeriod { rule, since: now, warned_at: None });
            verdicts.extend(period.check(now).map(|verdict| (attempt, verdict)));
            self.idle.insert(attempt, period);
        }
        verdicts
    }
}

impl IdlePeriod {
    fn check(&mut self, now: BootTime) -> Option<Verdict> {
        let (warn_after, timeout) = (self.rule.warn_after()?, self.rule.timeout);
        let Some(warned_at) = self.warned_at else {
            if now.since(self.since) < warn_after {
                return None;
            }
            self.warned_at = Some(now);
            let consequence = timeout.map_or(
                String::from("cancel the job if it no longer needs the GPUs"),
                |it| {
                    format!(
                        "the job will be stopped if the GPUs stay idle for another {}",
                        it - warn_after
                    )
                },
            );
            return Some(Verdict::Warn(format!(
                "this job's GPUs have been idle for {warn_after}; {consequence}"
            )));
        };
        let timeout = timeout.filter(|timeout| now.since(warned_at) >= *timeout - warn_after)?;
        Some(Verdict::End(format!(
            "the job's GPUs were idle for {timeout}, which is the idle GPU timeout of the job's queue"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: IdleGpuRule = IdleGpuRule { warning: None, timeout: Some(Millis(4000)) };

    /// Checks one attempt every second. In `polls`, a digit is its utilization, `?` an unknown one, and a space a second without a
    /// check. In the result, `w` is a warning and `S` a stop.
    fn verdicts(polls: &str, rule: impl Fn(u64) -> IdleGpuRule) -> String {
        let mut guard = IdleGuard::default();
        let check = |(second, poll): (u64, char)| {
            if poll == ' ' {
                return ' ';
            }
            let attempt = "1.0.1".parse().unwrap();
            let seen = Observation { attempt, rule: rule(second), utilization: poll.to_digit(10) };
            match guard.check(vec![seen], BootTime(second * 1000)).pop() {
                Some((_, Verdict::Warn(_))) => 'w',
                Some((_, Verdict::End(_))) => 'S',
                None => '.',
            }
        };
        (0..).zip(polls.chars()).map(check).collect()
    }

    #[test]
    fn an_idle_job_is_warned_and_then_stopped() {
        assert_eq!(verdicts("9001000", |_| RULE), "...w.SS");
    }

    #[test]
    fn activity_an_unknown_utilization_or_a_gap_restarts_the_period() {
        assert_eq!(verdicts("0000200000", |_| RULE), "..w....w.S");
        assert_eq!(verdicts("0000?00000", |_| RULE), "..w....w.S");
        assert_eq!(verdicts("0000          000", |_| RULE), "..w.          ..w");
    }

    #[test]
    fn a_job_is_stopped_only_after_a_warning_under_the_same_rule() {
        let warning = IdleGpuRule { warning: Some(Millis(1000)), timeout: None };
        assert_eq!(verdicts("00000000", |_| IdleGpuRule::default()), "........");
        assert_eq!(verdicts("00000000", |_| warning), ".w......");
        assert_eq!(verdicts("0000000000", |at| if at < 5 { warning } else { RULE }), ".w.....w.S");
    }
}
