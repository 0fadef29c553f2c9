//! Controls existing containers through the Docker client.

pub(crate) mod container;
mod exec;
mod failure;

pub use self::container::{Contained, REFUSED};
pub(crate) use self::exec::{ExecProcesses, stdio_flags};
pub use self::failure::{Cause, RunFailure};
