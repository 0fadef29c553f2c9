//! Estimates how long the running downloads of datasets will still take.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Remaining time from which a download is slow.
const SLOW: Duration = Duration::from_secs(30);
/// Minimum time over which the rate of a download is measured.
const MIN_SAMPLE: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct Fills(Mutex<Vec<Weak<Fill>>>);

/// A download, which is listed until this is dropped.
pub struct Fill {
    name: String,
    size: u64,
    began: Instant,
    written: AtomicU64,
}

impl Fill {
    pub fn advance(&self, bytes: u64) {
        self.written.fetch_add(bytes, Relaxed);
    }
}

impl Fills {
    pub fn add(&self, name: &str, size: u64) -> Arc<Fill> {
        let (name, written) = (name.to_owned(), AtomicU64::new(0));
        let fill = Arc::new(Fill { name, size, began: Instant::now(), written });
        self.0.lock().push(Arc::downgrade(&fill));
        fill
    }

    /// Returns the bytes that the running download of a dataset has written.
    pub fn written(&self, name: &str) -> u64 {
        let found = self.0.lock().iter().filter_map(Weak::upgrade).find(|it| it.name == name);
        found.map_or(0, |it| it.written.load(Relaxed))
    }

    /// Returns [`Report::slow_datasets`](drigs_client::rpc::session::Report::slow_datasets).
    pub fn slow(&self) -> Vec<String> {
        let mut all = self.0.lock();
        all.retain(|it| it.strong_count() > 0);
        let slow = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| is_slow(it.size, it.written.load(Relaxed), it.began.elapsed()));
        slow.map(|it| it.name.clone()).collect()
    }
}

fn is_slow(size: u64, received: u64, elapsed: Duration) -> bool {
    let left = size.saturating_sub(received) as f64;
    // Chunks are read in parallel, so even a short download can take a while for its first.
    let has_rate = elapsed >= if received == 0 { SLOW / 3 } else { MIN_SAMPLE };
    has_rate && left * elapsed.as_secs_f64() > received as f64 * SLOW.as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_remaining_time_counts() {
        for (received, seconds, slow) in [
            (1, 2, false),
            (1, 3, true),
            (0, 5, false),
            (0, 10, true),
            (99, 900, false),
            (101, 900, false),
        ] {
            assert_eq!(is_slow(100, received, Duration::from_secs(seconds)), slow, "{received}");
        }
    }
}
