//! Percentiles of measured durations.

use std::{fmt, time::Duration};

#[derive(Clone, Debug)]
pub struct Latencies {
    sorted: Vec<Duration>,
}

impl Latencies {
    pub fn len(&self) -> usize {
        self.sorted.len()
    }

    /// Returns the nearest-rank percentile, or zero if there are no samples.
    pub fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.sorted.len() * percent).div_ceil(100);
        self.sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }

    pub fn min(&self) -> Duration {
        self.percentile(0)
    }

    pub fn median(&self) -> Duration {
        self.percentile(50)
    }

    pub fn p99(&self) -> Duration {
        self.percentile(99)
    }

    pub fn max(&self) -> Duration {
        self.percentile(100)
    }

    /// Returns table cells in the order of [`Self::HEADINGS`].
    pub fn cells(&self) -> [String; 5] {
        let number = self.len().to_string();
        [number, ms(self.min()), ms(self.median()), ms(self.p99()), ms(self.max())]
    }

    pub const HEADINGS: [&str; 5] = ["n", "min ms", "p50 ms", "p99 ms", "max ms"];

    /// Returns the ratios to `other`, in the order of [`Self::HEADINGS`].
    pub fn ratios(&self, other: &Latencies) -> [String; 5] {
        let compare = |value: Duration, baseline: Duration| {
            ratio(value.as_secs_f64(), baseline.as_secs_f64())
        };
        [
            String::new(),
            compare(self.min(), other.min()),
            compare(self.median(), other.median()),
            compare(self.p99(), other.p99()),
            compare(self.max(), other.max()),
        ]
    }
}

impl FromIterator<Duration> for Latencies {
    fn from_iter<I: IntoIterator<Item = Duration>>(durations: I) -> Self {
        let mut sorted: Vec<Duration> = durations.into_iter().collect();
        sorted.sort_unstable();
        Latencies { sorted }
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [number, min, median, p99, max] = self.cells();
        write!(f, "min {min} ms, p50 {median} ms, p99 {p99} ms, max {max} ms (n={number})")
    }
}

/// Formats a duration in milliseconds with about three significant digits.
pub fn ms(duration: Duration) -> String {
    let ms = duration.as_secs_f64() * 1000.0;
    match ms {
        _ if ms >= 100.0 => format!("{ms:.0}"),
        _ if ms >= 10.0 => format!("{ms:.1}"),
        _ => format!("{ms:.2}"),
    }
}

pub fn ratio(value: f64, baseline: f64) -> String {
    if baseline > 0.0 { format!("{:.2} x", value / baseline) } else { String::from("-") }
}
