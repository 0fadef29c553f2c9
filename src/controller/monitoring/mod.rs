//! Prometheus metrics and OpenTelemetry traces.

pub(crate) mod metrics;
pub(crate) mod problems;
pub(crate) mod resource_problems;
pub(crate) mod spans;
