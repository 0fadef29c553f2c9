//! Runs a job in a Docker container. The job's supervisor (shim) treats `docker run` as the job's main process. That process
//! forwards output, signals and the exit code, and survives restarts of the worker. The container can outlive it, so the container
//! is removed before the attempt finishes.

mod container;
mod exec;
mod failure;
mod launch;
mod monitor;

pub(crate) use self::exec::{ExecProcesses, stdio_flags};
pub use self::{
    container::{Contained, REFUSED},
    failure::{Cause, Complaint, RunFailure, complaint},
    launch::Docker,
    monitor::Monitor,
};
