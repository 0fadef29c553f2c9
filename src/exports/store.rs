//! The released paths below `drigs::store`.

pub use drigs_controller::store::{
    Applied, AttemptQuery, Check, DataDir, Done, Error, EventBuffer, EventCursor, EventQuery,
    EventStream, History, HistoryDb, JobQuery, Loaded, LogContents, LogDb, LogHead, LogSize,
    Position, Progress, Record, Recovery, Rows, Snapshot, Snapshots, StateDb, StoredEvent,
    TaskQuery, UsageQuery, UsageRows, UsageSums, Vote, add_local_usage, end_of_entry,
    read_local_usage,
};

pub mod backup {
    pub use drigs_controller::store::backup::{
        Contents, Header, Origin, draft_of, inspect, keep, keep_newest, rename_cluster, save,
        unpack, write,
    };
}

pub mod chunk {
    pub use drigs_controller::store::chunk::{CHUNK_BYTES, ChunkReader, ChunkWriter};

    deprecated_aliases! {
        drigs_controller::store::chunk::ChunkReader as Cutter,
        drigs_controller::store::chunk::ChunkWriter as Joiner,
        drigs_controller::store::chunk::CHUNK_BYTES as PIECE,
    }
}

deprecated_aliases! {
    drigs_controller::store::add_local_usage as add_to_own,
    crate::store::chunk as piece,
    drigs_controller::store::read_local_usage as sums_of_own,
}
