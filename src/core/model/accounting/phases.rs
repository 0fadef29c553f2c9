//! What GPUs were allocated for.

use std::{fmt, ops::AddAssign};

use serde::{Serialize, Serializer};

use crate::model::Millis;

/// The allocated GPU time of finished attempts in each of [`Self::NAMES`]. It is serialized as an object of seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PhaseTimes(pub [Millis; 4]);

impl PhaseTimes {
    pub const NAMES: [&str; 4] = ["download", "setup", "command", "upload"];
}

impl AddAssign for PhaseTimes {
    fn add_assign(&mut self, other: PhaseTimes) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, time)| *sum += time);
    }
}

impl Serialize for PhaseTimes {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(Self::NAMES.into_iter().zip(self.0.map(|time| time.0 as f64 / 1000.0)))
    }
}

/// Formats the times like `download 2s (10%), setup 0s (0%), …`.
impl fmt::Display for PhaseTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total = self.0.iter().map(|time| time.0 as f64).sum::<f64>().max(1.0);
        let describe = |(name, time): (&str, Millis)| {
            format!("{name} {time} ({:.0}%)", 100.0 * time.0 as f64 / total)
        };
        f.pad(&Vec::from_iter(Self::NAMES.into_iter().zip(self.0).map(describe)).join(", "))
    }
}
