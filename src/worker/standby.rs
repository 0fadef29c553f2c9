//! The main process of a job with steps on every node but the first. The process does nothing: it keeps the attempt and its container
//! alive, so that steps can start there. The shim kills it when the job stops.

use std::{env, ffi::OsStr, thread};

use crate::worker::sys;

/// The first argument with which the worker's program becomes the standby process.
pub const ARGUMENT: &str = "__standby";

/// If this process was started as the standby process, never returns.
pub fn run_if_asked() {
    if env::args_os().nth(1).as_deref() != Some(OsStr::new(ARGUMENT)) {
        return;
    }
    // A signal that is meant for the job's steps must not end the job on this node.
    sys::block_signals();
    loop {
        thread::park();
    }
}
