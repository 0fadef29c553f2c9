//! The SSH server of a job.
//!
//! Each connection is a `drigs exec` session whose command is a server on stdin and stdout. The controller has authenticated the
//! client, so the server asks for no key. It starts commands as `drigs exec` does, and has one thread so that it can fork;
//! whatever could block runs in a child process.
//!
//! The server runs as the job's user. For a job in a container it keeps the worker's rights, which starting a command there needs, and
//! so opens no file or socket for the client with those rights.

mod channel;
mod forward;
mod handler;
mod server;
mod session;
mod sftp;
mod wait;

pub use self::server::start as start_server;
pub use self::sftp::run_if_asked as run_sftp_if_asked;
