//! Persistent storage: one SQLite database for the Raft log and one for the state. All SQL is in this module.

pub mod backup;
pub mod piece;

mod body;
mod checkpoint;
mod copies;
mod data_dir;
mod error;
mod history;
mod load;
mod log_db;
mod log_size;
mod rows;
mod snapshot;
mod sqlite;
mod state_db;
mod usage;

pub use self::data_dir::{DataDir, Recovery};
pub use self::error::Error;
pub use self::history::{History, JobQuery, Progress, TaskQuery};
pub use self::log_db::{Done, LogContents, LogDb, LogHead, Position, Record, Vote};
pub use self::log_size::LogSize;
pub use self::rows::Rows;
pub use self::snapshot::Snapshot;
pub use self::state_db::{Applied, Check, Loaded, Snapshots, StateDb};
pub use self::usage::{UsageQuery, UsageSums, add_to_own, sums_of_own};

/// Makes every later append to the log fail, to simulate a failing disk.
#[cfg(test)]
pub(crate) fn sabotage(log: &std::path::Path) {
    let connection = rusqlite::Connection::open(log).expect("the log exists");
    connection.execute_batch("DROP TABLE entries").expect("the log is not locked");
}

#[cfg(test)]
mod tests;
