//! Storage: SQLite databases for the Raft log, the state and the history, and a buffer of recent events. All SQL is in this module.

pub mod backup;
pub mod chunk;

mod archived_keys;
mod attempt_usage;
pub(crate) mod backup_blobs;
mod body;
mod checkpoint;
mod data_dir;
mod disk;
mod error;
mod event_buffer;
mod history;
mod history_db;
mod load;
mod log_db;
mod log_size;
mod name_index;
mod phases;
mod removal;
pub(crate) mod reserve;
mod rows;
mod snapshot;
mod sqlite;
mod state_db;
mod state_writer;
mod usage;

pub use self::attempt_usage::{AttemptQuery, UsageRows};
pub use self::data_dir::{DataDir, Recovery};
pub use self::error::{Dismissal, Error};
pub use self::event_buffer::{EventBuffer, EventCursor, end_of_entry};
pub use self::history::{History, JobQuery, Progress, TaskQuery};
pub use self::history_db::{EventQuery, EventStream, HistoryDb, StoredEvent};
pub use self::load::{Applied, Loaded};
pub use self::log_db::{Done, LogContents, LogDb, LogHead, Position, Record, Vote};
pub use self::log_size::LogSize;
pub use self::rows::Rows;
pub use self::snapshot::Snapshot;
pub use self::state_db::{Check, Snapshots, StateDb};
pub(crate) use self::state_writer::{Flusher, Pending, StateWriter};
pub use self::usage::{UsageQuery, UsageSums, add_local_usage, read_local_usage};

/// Makes every later append to the Raft log database fail, to simulate a failing disk.
#[cfg(test)]
pub(crate) fn break_log(log: &std::path::Path) {
    let connection = rusqlite::Connection::open(log).expect("the log exists");
    connection.execute_batch("DROP TABLE entries").expect("the log is not locked");
}

#[cfg(test)]
mod tests;
