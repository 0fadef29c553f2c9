//! Runs a job in a Docker container. The job's supervisor (shim) treats `docker run` as the job's main process. That process
//! forwards output, signals and the exit code, and survives restarts of the worker. The container can outlive it, so the container
//! is removed before the attempt finishes.

mod launch;
mod monitor;

pub use self::{launch::Docker, monitor::Monitor};
