//! Workers and their GPUs.

pub(super) mod capabilities;
pub(super) mod cuda;
pub(super) mod gpu;
pub(super) mod gpu_set;
pub(super) mod tenancy;
pub mod topology;
pub(super) mod worker;
