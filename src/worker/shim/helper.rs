//! Processes that access a user's files for the shim. The shim thus never opens a user's path with its own privileges, and never waits
//! for a slow file system.

use std::{
    ffi::CStr,
    fs::OpenOptions,
    io,
    os::{fd::AsFd as _, unix::net::UnixStream},
    panic::{AssertUnwindSafe, catch_unwind},
};

use rustix::{process::Signal, thread::set_name};

use crate::system::process::Process;
use crate::system::sys::{self, Fork, SingleThreaded};

/// The shim's side of such a process. Dropping this value kills the process.
#[derive(Debug)]
pub struct Helper {
    process: Option<Process>,
    pub socket: UnixStream,
}

impl Helper {
    /// Forks a process called `name` that runs `main` with the other end of the socket. `main` must switch to the job's user.
    ///
    /// It is forked as a sibling of the job's shim. A child would count as one of the job's processes, and so would delay the job's
    /// end and be killed with the job.
    pub fn start(
        proof: &SingleThreaded,
        name: &CStr,
        main: impl FnOnce(&UnixStream),
    ) -> io::Result<Helper> {
        let (socket, other_end) = UnixStream::pair()?;
        if let Fork::Parent(pid) = proof.fork_sibling()? {
            return Ok(Helper { process: Process::with_pid(pid.as_raw_nonzero().get()), socket });
        }
        if let Ok(socket) = isolate(other_end, name) {
            // A panic must not run the shim's destructors in this process.
            let _ = catch_unwind(AssertUnwindSafe(|| main(&socket)));
        }
        sys::exit_now(0)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        // Usually the process has already exited.
        let _ = self.process.map(|process| process.signal(Signal::KILL));
    }
}

/// Closes all file descriptors that the helper process has inherited, except `socket`. Otherwise a user could choose a path such as
/// `/proc/self/fd/2` to reach the worker's own files.
fn isolate(socket: UnixStream, name: &CStr) -> io::Result<UnixStream> {
    let null = OpenOptions::new().write(true).open("/dev/null")?;
    sys::duplicate_onto(socket.as_fd(), 0)?;
    sys::duplicate_onto(null.as_fd(), 1)?;
    sys::duplicate_onto(null.as_fd(), 2)?;
    drop((socket, null));
    sys::close_from(3);
    set_name(name)?;
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}
