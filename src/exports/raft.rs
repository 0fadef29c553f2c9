//! The released paths below `drigs::raft`.

pub use drigs_controller::raft::{
    Clock, Config, Fatal, Fence, Leadership, Member, MemberError, NodeId, NotLeader, OpenError,
    ProposeError, Raft, Role, Status, Steady, Written,
};

pub mod offline {
    pub use drigs_controller::raft::offline::{
        LogEntry, backup, draft_of, inspect, keep_backup, read_log, recover, restore, survey,
    };
}

deprecated_aliases! {
    drigs_controller::store::EventBuffer as Chronicle,
    drigs_controller::History as History,
}
