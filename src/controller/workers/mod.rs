//! Worker sessions, leases and fast failover.

#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub(crate) mod assignment_limit;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
mod deletions;
pub mod failover;
pub(crate) mod fencing;
pub(crate) mod hub;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod lease;
pub(crate) mod path_queries;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod readings;
pub(crate) mod relay;
pub(crate) mod renewer;
pub(crate) mod wakeups;
