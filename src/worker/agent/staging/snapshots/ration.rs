//! Limits the share of a job's time that its suspensions take. No I/O.

use std::time::Duration;

/// Suspensions take at most one part in this many of a job's time.
const FACTOR: u32 = 100;
/// An attempt's first snapshot may take this many suspensions at once, because a round can fail.
const FIRST_TRIES: u32 = 5;

/// All times count from the attempt's start.
#[derive(Default)]
pub struct Ration {
    count: u32,
    /// The total length of the suspensions after the first.
    sum: Duration,
    /// The length of the last suspension, and its end.
    last: Duration,
    ended_at: Duration,
}

impl Ration {
    pub fn charge(&mut self, length: Duration, now: Duration) {
        if self.count > 0 {
            self.sum += length;
        }
        (self.count, self.last, self.ended_at) = (self.count + 1, length, now);
    }

    /// A busy machine can fail all first tries. While the job has no snapshot, further ones follow with pauses that double.
    pub fn allows(&self, has_snapshot: bool, now: Duration) -> bool {
        let factor = self
            .count
            .checked_sub(FIRST_TRIES)
            .map_or(0, |it| 2_u32.saturating_pow(it).min(FACTOR));
        (!has_snapshot && self.ended_at + self.last * factor <= now)
            || (self.sum + self.last) * FACTOR <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which suspensions of 3 s begin, if each is taken as soon as it is allowed.
    fn starts(has_snapshot: bool, seconds: u64) -> Vec<u64> {
        let (mut ration, mut starts, mut now) = (Ration::default(), Vec::new(), 0);
        while now < seconds {
            if ration.allows(has_snapshot, Duration::from_secs(now)) {
                starts.push(now);
                now += 3;
                ration.charge(Duration::from_secs(3), Duration::from_secs(now));
            } else {
                now += 1;
            }
        }
        starts
    }

    #[test]
    fn a_job_without_a_snapshot_keeps_trying_until_the_pauses_reach_the_ration() {
        assert_eq!(starts(false, 1100), [0, 3, 6, 9, 12, 18, 27, 42, 69, 120, 219, 414, 717, 1020]);
        let (day, two_days) = (starts(false, 86_400).len(), starts(false, 2 * 86_400).len());
        assert!((two_days - day) * 3 <= 864, "{day}, {two_days}");
    }

    #[test]
    fn a_job_with_a_snapshot_loses_one_percent_of_its_time() {
        assert_eq!(starts(true, 1000), [0, 300, 600, 900]);
    }
}
