//! Commands for queues, policies, quotas and reservations.

pub(crate) mod queues;
pub(crate) mod rules;
pub(crate) mod share;
pub(crate) mod simulate;
