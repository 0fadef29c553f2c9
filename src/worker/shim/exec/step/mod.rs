//! Runs steps: groups of processes that a client starts on the nodes of a running job.
//!
//! The job's shim forks one process for each step on its node. That process starts the step's tasks and buffers their output. It
//! has its own socket in the attempt's directory, named after the step's id, so the client can reconnect after a controller or the
//! worker daemon has restarted.

mod listener;
mod reservations;
mod session;
mod sockets;
mod tasks;

pub use self::listener::StepListener;
pub use self::sockets::{NEW_STEP_SOCKET, signal_steps, socket_name};
