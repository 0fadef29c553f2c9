//! The work that only the leader does.

#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
mod autoscaler;
pub(crate) mod directories;
mod last_error;
pub(crate) mod leader;
mod left_out;
pub(crate) mod preparer;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod reconcile;
pub(crate) mod term;
pub(crate) mod time;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub(crate) mod traffic;
pub(crate) mod upgrade;
pub(crate) mod watchdog;
