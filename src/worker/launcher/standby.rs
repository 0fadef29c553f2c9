//! An idle placeholder process for multi-node jobs that start [steps](drigs_core::model::Steps). Such a job runs its command only
//! on the first node. On each other node, this process keeps the attempt and its container alive, so that steps can start there.
//! The job's shim kills it when the job stops.

use std::thread;

use crate::system::sys;

/// The command-line argument that makes the worker's executable run as the idle placeholder process of a job.
pub const ARGUMENT: &str = "__standby";

/// If this process was started as a job's idle placeholder process, sleeps until it is killed. Otherwise returns at once.
pub fn run_if_asked() {
    if sys::helper_arguments(ARGUMENT).is_none() {
        return;
    }
    // A signal that is meant for the job's steps must not end the job on this node.
    sys::block_signals();
    loop {
        thread::park();
    }
}
