//! The released paths below `drigs::state`.

pub use drigs_core::level::{BATCH_LEVEL, FEATURE_LEVEL, REMOTE_LEVEL, SHARED_CLUSTER_LEVEL};
pub use drigs_core::state::{
    Batch, Bookmark, Change, Changes, Command, Conflict, Counters, Digest, Event, Free,
    InvalidValue, KeyUse, MAX_KEYS_IN_MEMORY, MAX_PREFETCHED, Outcome, RegisterWorker, Rejection,
    State, SubmitJob, Table, Target, TaskCounts, Touched,
};

deprecated_aliases! {
    drigs_core::state::MAX_PREFETCHED as MOST_PREFETCHED,
}
