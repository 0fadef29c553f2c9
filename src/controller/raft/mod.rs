//! Raft replication. Commands proposed on the leader are applied in the same order on every controller, and survive the loss of
//! any minority. openraft's types do not leave this module.

mod address_check;
mod alarm;
mod backups;
mod bootstrap;
mod clock;
mod compaction;
mod config;
mod error;
mod eviction;
mod failure_detector;
mod handle;
mod identity_check;
mod leadership;
mod log_storage;
mod members;
mod network;
pub mod offline;
mod panic_log;
mod peer_monitor;
mod peers;
mod proposer;
mod quorum_age;
mod removal_notifier;
mod replica;
mod state_machine;
mod status;
mod types;
mod upgrade;
mod watchdog;
mod wire;

pub use self::clock::{Clock, Steady};
pub use self::config::Config;
pub use self::error::{Fatal, MemberError, NotLeader, OpenError, ProposeError};
pub use self::handle::Raft;
pub use self::leadership::{Fence, Leadership};
pub(crate) use self::members::MAX_PROMOTION_LAG;
pub use self::proposer::Written;
pub use self::status::{Member, Role, Status};
pub use self::types::NodeId;

#[cfg(test)]
mod tests;
