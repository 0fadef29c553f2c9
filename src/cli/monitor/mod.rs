//! Commands that show the state of the cluster.

pub(crate) mod dashboard;
pub(crate) mod events;
pub(crate) mod gpus;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod usage;
pub(crate) mod utilization;
mod withhold;
pub(crate) mod workers;
