//! The state machine that Raft replicates to every controller.

mod apply;
mod blob_index;
mod blob_query;
mod command;
mod digest;
mod event;
mod feed;
mod indexes;
mod invariants;
mod job_map;
mod machine;
mod metrics;
mod notify_query;
mod projection;
mod query;
mod refusal;
mod retention;
mod shares;
mod table;
mod time_shifts;
mod usage;
mod write_key;

pub use self::apply::{MAX_KEYS_IN_MEMORY, MAX_PREFETCHED, MAX_UNFINISHED_JOBS};
pub use self::command::{Batch, Command, RegisterWorker, SubmitJob, Target};
pub use self::digest::{Digest, KeyUse};
pub use self::event::{Event, Outcome, Rejection};
pub use self::feed::{Bookmark, Touched};
pub use self::indexes::Free;
pub(crate) use self::job_map::JobMap;
pub use self::machine::{Changes, Counters, State};
pub use self::query::TaskCounts;
pub use self::refusal::{Conflict, InvalidValue};
pub use self::table::{Change, Table};
pub use self::time_shifts::TimeShifts;
pub use self::write_key::WriteKey;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
