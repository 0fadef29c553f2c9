//! Measured and allocated resource usage.

pub(super) mod metrics;
pub(super) mod phases;
pub(super) mod share;
pub(super) mod usage;
pub(super) mod utilization;
