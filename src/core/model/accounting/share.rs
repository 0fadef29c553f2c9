//! Past resource usage, which decays exponentially, and the fair-share ranking of queues and users that is computed from it. All
//! arithmetic on usage is in integers, so that every replica computes the same values.

use std::ops::{AddAssign, RangeInclusive};

use serde::{Deserialize, Serialize, Serializer};

use crate::model::{Millis, QueueName, Timestamp, UserName, accounting::usage::hours};

/// Identifies the past usage of one user in one queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShareKey {
    pub queue: QueueName,
    pub user: UserName,
}

/// Resource usage over time: each amount of GPUs, CPUs or memory is multiplied by the milliseconds for which it was allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceTime {
    pub milli_gpus: u128,
    pub milli_cpus: u128,
    pub memory_mib: u128,
}

/// The resource usage of finished task runs, for fair-share scheduling. Usage decays over time; this is its value at the time `at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastUsage {
    pub at: Timestamp,
    pub usage: ResourceTime,
}

/// The half-life of past resource usage: the time after which it counts half as much for fair share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HalfLife(pub Millis);

/// The fair-share ranking of the queues and users that have recent usage or waiting jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Standings {
    /// Whether the scheduler currently orders jobs by fair share. Usage is recorded even if it does not.
    pub active: bool,
    pub half_life: Millis,
    /// The queues, sorted by rank.
    pub queues: Vec<Standing>,
    /// The users of each queue, sorted by the queue's rank and then by the user's rank.
    pub users: Vec<Standing>,
}

/// One row of the fair-share ranking: a queue compared with the other queues, or a user with the other users of one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Standing {
    pub queue: QueueName,
    /// The user that this row describes, or `None` if it describes a whole queue.
    pub user: Option<UserName>,
    /// The position in the fair-share ranking, from 1. Tied queues or users have the same rank.
    pub rank: u32,
    pub weight: u32,
    /// The target share of this queue or user, in millionths: its weight divided by the total weight of all queues, or of all users
    /// in the same queue.
    #[serde(rename = "target_percent", serialize_with = "percent")]
    pub target: u32,
    /// The share of recent usage that belongs to this queue or user, in millionths. Usage is measured as the largest fraction used
    /// of any one resource (the dominant share). This value is that usage divided by the total for all queues, or for all users in
    /// the same queue.
    #[serde(rename = "usage_percent", serialize_with = "percent")]
    pub usage: u32,
    /// Allocated GPU time, after decay.
    #[serde(serialize_with = "hours")]
    pub gpu_hours: Millis,
    #[serde(serialize_with = "hours")]
    pub cpu_hours: Millis,
    #[serde(serialize_with = "hours")]
    pub memory_gib_hours: Millis,
    pub waiting_jobs: u64,
}

/// Number of fractional bits in this file's fixed-point numbers.
const FRACTION_BITS: u32 = 63;
const ONE: u64 = 1 << FRACTION_BITS;
/// The natural logarithm of 2 in fixed point.
const LN_2: u64 = 0x58B9_0BFB_E8E7_BCD6;
/// Number of half-lives after which usage is forgotten. A millionth of it is left by then.
const MAX_HALF_LIVES: u64 = 20;

impl HalfLife {
    pub const DEFAULT: HalfLife = HalfLife(Millis::from_hours(7 * 24));
    /// The allowed range for the scheduling policy's usage half-life.
    pub const RANGE: RangeInclusive<Millis> = Millis::from_secs(1)..=Millis::from_hours(365 * 24);

    /// Returns how much of the recorded resource usage still counts at the time `now`, after exponential decay.
    pub fn decay(self, past: &PastUsage, now: Timestamp) -> ResourceTime {
        let factor = self.factor(now.since(past.at));
        past.usage.map(|amount| multiply(amount, factor))
    }

    /// Returns how much of the period `from..to` still counts as usage at the time `now`. Each moment counts half as much for every
    /// half-life that has passed since, so the result is shorter than the period itself.
    pub fn decayed_length(self, from: Timestamp, to: Timestamp, now: Timestamp) -> Millis {
        let difference = self.factor(now.since(to)).saturating_sub(self.factor(now.since(from)));
        let length = u128::from(self.0.0) * u128::from(difference) + u128::from(LN_2 / 2);
        Millis((length / u128::from(LN_2)).try_into().unwrap_or(u64::MAX))
    }

    /// Whether recorded resource usage has decayed so far by the time `now` that it can be forgotten.
    pub fn has_expired(self, past: &PastUsage, now: Timestamp) -> bool {
        now.since(past.at).0 / self.0.0.max(1) >= MAX_HALF_LIVES
    }

    /// Returns 2 to the power of `-age / half-life`, in fixed point.
    fn factor(self, age: Millis) -> u64 {
        let half_life = self.0.0.max(1);
        let (halvings, rest) = (age.0 / half_life, age.0 % half_life);
        if halvings >= MAX_HALF_LIVES {
            return 0;
        }
        // The Taylor series of e^-x for x below ln 2. Its terms alternate in sign and shrink.
        let x = u128::from(LN_2) * u128::from(rest) / u128::from(half_life);
        let (mut sum, mut term, mut power) = (ONE, ONE, 0);
        while term > 0 {
            power += 1;
            term = ((u128::from(term) * x) >> FRACTION_BITS) as u64 / power;
            sum = if power % 2 == 1 { sum - term } else { sum + term };
        }
        sum >> halvings
    }
}

impl ResourceTime {
    /// Multiplies the GPU, CPU and memory amounts by a duration in milliseconds, which gives the usage over that duration.
    pub fn times(self, length: Millis) -> ResourceTime {
        self.map(|amount| amount.saturating_mul(length.0.into()))
    }

    fn map(self, change: impl Fn(u128) -> u128) -> ResourceTime {
        ResourceTime {
            milli_gpus: change(self.milli_gpus),
            milli_cpus: change(self.milli_cpus),
            memory_mib: change(self.memory_mib),
        }
    }
}

impl AddAssign for ResourceTime {
    fn add_assign(&mut self, other: ResourceTime) {
        self.milli_gpus = self.milli_gpus.saturating_add(other.milli_gpus);
        self.milli_cpus = self.milli_cpus.saturating_add(other.milli_cpus);
        self.memory_mib = self.memory_mib.saturating_add(other.memory_mib);
    }
}

/// Multiplies `amount` by a fixed-point `factor` of at most 1, without overflow.
fn multiply(amount: u128, factor: u64) -> u128 {
    let (high, low) = (amount >> FRACTION_BITS, amount % u128::from(ONE));
    high * u128::from(factor) + ((low * u128::from(factor)) >> FRACTION_BITS)
}

fn percent<S: Serializer>(millionths: &u32, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(f64::from(*millionths) / 10_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: u64 = HalfLife::DEFAULT.0.0;

    fn left(amount: u128, age: u64) -> u128 {
        let usage = ResourceTime { milli_gpus: amount, ..ResourceTime::default() };
        HalfLife::DEFAULT.decay(&PastUsage { at: Timestamp(0), usage }, Timestamp(age)).milli_gpus
    }

    #[test]
    fn decay_matches_floating_point() {
        for age in [0, 1, 1000, WEEK / 3, WEEK - 1, WEEK, WEEK * 5 / 2, WEEK * 19] {
            let expected = 1e15 * 0.5f64.powf(age as f64 / WEEK as f64);
            assert!((left(10u128.pow(15), age) as f64 - expected).abs() < 2.0, "{age}");
        }
        assert_eq!(left(u128::MAX, 0), u128::MAX);
        assert_eq!(left(u128::MAX, WEEK), u128::MAX / 2);
        assert_eq!(left(u128::MAX, 20 * WEEK), 0);
    }

    #[test]
    fn many_small_decays_equal_one_large_decay() {
        let stepwise = (0..100_000).fold(10u128.pow(15), |amount, _| left(amount, 1));
        assert!(left(10u128.pow(15), 100_000).abs_diff(stepwise) <= 100_000);
    }

    #[test]
    fn a_period_counts_by_its_age() {
        let length = |from, to, now| {
            HalfLife::DEFAULT.decayed_length(Timestamp(from), Timestamp(to), Timestamp(now)).0
        };
        assert_eq!(length(0, 1, 1), 1);
        assert_eq!(length(0, 2000, 2000), 2000);
        assert_eq!(length(0, 2000, 2000 + WEEK), 1000);
        assert_eq!(length(5, 3, 9), 0);
        assert_eq!(length(0, u64::MAX, u64::MAX), (WEEK as f64 / 2f64.ln()).round() as u64);
    }
}
