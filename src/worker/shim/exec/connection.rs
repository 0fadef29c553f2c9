//! The non-blocking Unix socket connection that carries the I/O of a `drigs exec` or `drigs shell` command as framed messages. Its
//! peer is the worker daemon (agent), which relays them to and from the client.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    os::fd::AsFd as _,
    os::unix::net::{UnixListener, UnixStream},
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use rustix::{
    event::{PollFd, PollFlags},
    process::getuid,
};

use crate::system::sys;
use drigs_client::api::exec::{ExecRequest, Frame};

pub const READ_BYTES: usize = 64 << 10;
/// Amount of unsent output at which the command's pipes are no longer read, which pauses the command.
const MAX_UNSENT: usize = 256 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Connection {
    socket: UnixStream,
    received: BytesMut,
    unsent: BytesMut,
}

/// Accepts a pending connection, if the peer runs as the same Unix user as this process, as the worker daemon does.
pub fn accept(listener: &UnixListener) -> Option<UnixStream> {
    let (socket, _) = listener.accept().ok()?;
    (sys::peer_uid(&socket).ok()? == getuid().as_raw()).then_some(socket)
}

/// Converts the result of a non-blocking call to `None` if the call would have blocked.
pub fn if_ready<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        other => other.map(Some),
    }
}

impl Connection {
    /// Tells the worker daemon that its connection was accepted, and waits for the request that says which command to run.
    pub fn handshake(mut socket: UnixStream) -> io::Result<(Connection, ExecRequest)> {
        // A peer that only delivers a signal may have closed the connection already.
        let _ = socket.write_all(&Frame::Ready.to_bytes());
        socket.set_nonblocking(true)?;
        let mut connection =
            Connection { socket, received: BytesMut::new(), unsent: BytesMut::new() };
        while sys::wait_readable(connection.socket.as_fd(), REQUEST_TIMEOUT)? {
            connection.read()?;
            if let Some(Frame::Request(request)) = connection.next_frame()? {
                return Ok((connection, request));
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    /// Reads the available bytes from the socket into the receive buffer. Fails once the client has disconnected.
    pub fn read(&mut self) -> io::Result<()> {
        let mut bytes = [0; READ_BYTES];
        match if_ready(self.socket.read(&mut bytes))? {
            Some(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Some(count) => self.received.extend_from_slice(&bytes[..count]),
            None => {}
        }
        Ok(())
    }

    pub fn next_frame(&mut self) -> io::Result<Option<Frame>> {
        Frame::decode(&mut self.received)
    }

    pub fn queue(&mut self, frame: &Frame) {
        frame.encode(&mut self.unsent);
    }

    /// Writes as much of the send buffer to the socket as is possible without blocking.
    pub fn write(&mut self) -> io::Result<()> {
        if !self.unsent.is_empty() {
            let count = if_ready(self.socket.write(&self.unsent))?;
            self.unsent.advance(count.unwrap_or(0));
        }
        Ok(())
    }

    pub fn has_capacity(&self) -> bool {
        self.unsent.len() < MAX_UNSENT
    }

    pub fn poll_fd(&self) -> PollFd<'_> {
        let mut events = PollFlags::IN;
        events.set(PollFlags::OUT, !self.unsent.is_empty());
        PollFd::new(&self.socket, events)
    }
}
