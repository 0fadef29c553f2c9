//! Holds a main process of a coordinated attempt between its setup and its command, until the common start.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::Shutdown,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
};

use rustix::process::{Signal, getpid, kill_process};

use crate::system::sys;

/// The shim's end of a socket pair. One byte from the process says that it is ready, and one from the shim lets it go on.
#[derive(Debug)]
pub struct Gate {
    socket: UnixStream,
    process: Process,
}

/// The end of the forked process.
pub struct Waiter(UnixStream);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Process {
    InSetup,
    Ready,
    Exited,
}

impl Gate {
    pub fn new() -> io::Result<(Gate, Waiter)> {
        let (socket, other) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        Ok((Gate { socket, process: Process::InSetup }, Waiter(other)))
    }

    /// Returns a descriptor that becomes readable when [`is_ready`](Self::is_ready) has news.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        (self.process == Process::InSetup).then(|| self.socket.as_fd())
    }

    /// Whether the process has finished its setup. Does not block.
    pub fn is_ready(&mut self) -> bool {
        if self.process == Process::InSetup {
            self.process = match self.socket.read(&mut [0]) {
                Ok(1) => Process::Ready,
                Err(error) if error.kind() == ErrorKind::WouldBlock => Process::InSetup,
                Ok(_) | Err(_) => Process::Exited,
            };
        }
        self.process == Process::Ready
    }

    /// Lets the process execute its command. The write fails only if the process has exited.
    pub fn open(mut self) {
        let _ = self.socket.write_all(&[0]);
    }

    /// Makes the process end instead. Closing the socket would not suffice, because other children of the shim have inherited it.
    pub fn cancel(self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Waiter {
    /// Blocks until the gate opens. If it is cancelled, the process ends as if it had been stopped during its setup.
    pub fn wait(&self) {
        if (&self.0).write_all(&[0]).and_then(|()| (&self.0).read_exact(&mut [0])).is_err() {
            sys::unblock_signals();
            let _ = kill_process(getpid(), Signal::TERM);
            sys::exit_now(128 + Signal::TERM.as_raw())
        }
    }
}

impl AsFd for Waiter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
