//! The checks of `drigs doctor`. They inspect the machine with the same code as a worker, so they see what a worker would see.

mod check;
mod cluster;
mod gpu;
mod local_worker;
mod service;
mod smi;
mod system;

use self::check::{blocking, tool_output};
pub use self::{
    check::{Check, Status},
    cluster::Cluster,
    gpu::describe_gpus,
};

/// Checks this machine's GPUs and operating system, and returns the full `drigs doctor` report. `cluster` holds the results of
/// checking the controllers, which go at the end of the report.
pub async fn run(cluster: Cluster) -> Vec<Check> {
    let (mut checks, has_gpus) = gpu::checks().await;
    checks.extend(blocking(move || system::checks(cluster.worker.as_ref(), has_gpus)).await);
    checks.extend(cluster.checks);
    checks
}
