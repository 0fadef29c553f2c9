//! Commands for queues, policies, quotas and reservations.

mod conflicts;
pub(crate) mod queues;
pub(crate) mod rules;
pub(crate) mod share;
pub(crate) mod simulate;
