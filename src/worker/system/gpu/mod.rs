//! Reads the machine's GPUs, through NVML and CUDA.

pub(crate) mod cuda;
pub(crate) mod delay;
pub(crate) mod device_groups;
pub(crate) mod fake;
pub mod nvml;
pub(crate) mod simulated;
pub(crate) mod snapshot;

pub use self::snapshot::GpuSnapshot;
