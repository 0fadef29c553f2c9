//! Runs the commands of `drigs exec`, `drigs shell` and SSH clients, and the tasks of steps, inside a job.
//!
//! The job's shim forks one *session* process per command. The session starts the command in the same way as the job, and relays
//! its input and output over a Unix socket to the agent. A slow client therefore never delays the shim, and every command is a
//! descendant of the shim, which accounts for it and ends it with the job.

mod command;
mod connection;
mod idle;
mod listener;
mod session;
mod shell;
mod ssh;
mod step;

pub use self::listener::{EXEC_SOCKET, ExecListener};
pub use self::shell::{ATTACH_SOCKET, start_shell};
pub use self::ssh::run_sftp_if_asked;
pub use self::step::{NEW_STEP_SOCKET, StepListener, socket_name};
