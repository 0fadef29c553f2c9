//! The clocks that all of a worker's processes share: time since boot, and wall-clock time.

use std::{ops::Add, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::system::sys;
pub use drigs_client::proc::boot_id;
pub use drigs_client::wall_clock;
use drigs_core::model::Millis;

/// The times of files come from a clock that lags by up to one tick of the kernel.
pub const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Milliseconds since boot, including suspend (`CLOCK_BOOTTIME`). All of a worker's processes share this clock, which cannot be
/// set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BootTime(pub u64);

#[cfg(test)]
thread_local! {
    /// Makes [`BootTime`] follow the paused clock of this thread's runtime.
    pub(crate) static SIMULATED_BOOT: std::cell::Cell<Option<tokio::time::Instant>> = const { std::cell::Cell::new(None) };
}

impl BootTime {
    pub fn now() -> BootTime {
        #[cfg(test)]
        if let Some(boot) = SIMULATED_BOOT.get() {
            return BootTime(boot.elapsed().as_millis() as u64);
        }
        let time = clock_gettime(ClockId::Boottime);
        BootTime(time.tv_sec.unsigned_abs() * 1000 + time.tv_nsec.unsigned_abs() / 1_000_000)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: BootTime) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }

    /// Converts to clock ticks, the unit of process start times in `/proc`.
    pub fn to_ticks(self) -> u64 {
        self.0 * sys::ticks_per_second() / 1000
    }
}

impl Add<Millis> for BootTime {
    type Output = BootTime;

    fn add(self, length: Millis) -> BootTime {
        BootTime(self.0.saturating_add(length.0))
    }
}

/// Returns the Unix time of the boot in milliseconds, which changes when the wall clock is set.
pub fn booted_at() -> i64 {
    wall_clock().0.wrapping_sub(BootTime::now().0).cast_signed()
}

/// Returns how long to wait, unless a file that is written now gets a later time than the Unix time `changed_at`. A time in whole
/// seconds may come from a file system without finer ones. A time that is far ahead needs no wait, because the clock was set back.
pub(crate) fn time_until_past(changed_at: Duration) -> Option<Duration> {
    let now = Duration::try_from(clock_gettime(ClockId::RealtimeCoarse)).ok()?;
    let resolution = Duration::from_secs(u64::from(changed_at.subsec_nanos() == 0));
    let left = (changed_at + resolution).checked_sub(now)?;
    (left <= resolution + CLOCK_TICK).then(|| left.max(Duration::from_millis(1)))
}

/// Returns the Unix time by the clock that dates files. A file that is written later has no earlier time.
pub(crate) fn file_clock() -> Duration {
    Duration::try_from(clock_gettime(ClockId::RealtimeCoarse)).unwrap_or_default()
}

/// Includes the threads that have read `/proc` for this one.
pub(crate) fn thread_cpu_time() -> Duration {
    let own = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    own + drigs_client::proc::reading_cpu_time()
}
