//! The SSH server of a job.
//!
//! Each connection is a `drigs exec` session whose command is a server on stdin and stdout. The controller has authenticated the
//! client, so the server asks for no key. It has the cgroups, mounts and account of the job's main process, and starts commands as
//! `drigs exec` does. It has one thread, so that it can fork; whatever could block runs in a child process.

mod channel;
mod child;
mod forward;
mod handler;
mod server;
mod session;
mod sftp;

pub use self::server::start as start_server;
pub use self::sftp::run_if_asked as run_sftp_if_asked;
