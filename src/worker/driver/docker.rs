//! Runs a job in a container. The shim supervises `docker run` as the job's main process, which forwards output, signals and the
//! exit code, and survives agent restarts. The container can outlive that process, so it is removed before the attempt finishes.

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
