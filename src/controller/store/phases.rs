//! The columns that hold [`PhaseTimes`].

use rusqlite::Row;

use drigs_core::model::{Millis, PhaseTimes};

pub(super) const PHASE_SUMS: &str = "total(download), total(setup), total(command), total(upload)";

/// Returns the values to store, unless all are zero.
pub(super) fn columns(times: PhaseTimes) -> Option<[i64; 4]> {
    (times != PhaseTimes::default()).then(|| times.0.map(|it| it.0.try_into().unwrap_or(i64::MAX)))
}

/// Reads the four columns from `first` on.
pub(super) fn read(row: &Row<'_>, first: usize) -> rusqlite::Result<PhaseTimes> {
    let time = |offset: usize| {
        row.get(first + offset).map(|it: Option<f64>| Millis(it.unwrap_or(0.0) as u64))
    };
    Ok(PhaseTimes([time(0)?, time(1)?, time(2)?, time(3)?]))
}
