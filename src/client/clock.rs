//! This machine's wall clock.

use drigs_core::model::Timestamp;

/// Reads the clock through the C library, where tests can shift it. rustix would bypass that.
pub fn wall_clock() -> Timestamp {
    Timestamp(u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or_default())
}
