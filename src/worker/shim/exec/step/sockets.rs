//! The names of the Unix sockets of a job's steps, and the delivery of signals through those sockets.

use std::{fs, io::Write as _, os::unix::net::UnixStream};

use uuid::Uuid;

use crate::data::attempt_dir::AttemptDir;
use drigs_client::api::exec::{ExecRequest, Frame, SignalRequest};

/// Name of the Unix socket in an attempt's directory to which the worker daemon sends requests for new steps.
pub const NEW_STEP_SOCKET: &str = "steps.sock";
const PREFIX: &str = "step-";

/// Returns the name of the Unix socket of an existing step in the attempt's directory.
pub fn socket_name(step: Uuid) -> String {
    format!("{PREFIX}{}", step.simple())
}

/// Passes a signal to every step of the attempt on this node, without waiting for the steps.
pub fn signal_steps(dir: &AttemptDir, signal: SignalRequest) {
    let frame = Frame::Request(ExecRequest { signal: Some(signal), ..ExecRequest::default() });
    for entry in fs::read_dir(dir.path()).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            // A step that has ended needs no signal.
            let _ = UnixStream::connect(entry.path())
                .and_then(|mut it| it.write_all(&frame.to_bytes()));
        }
    }
}
