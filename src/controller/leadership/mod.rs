//! The work that only the leader does.

pub(crate) mod leader;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod reconcile;
pub(crate) mod term;
pub(crate) mod upgrade;
pub(crate) mod watchdog;
