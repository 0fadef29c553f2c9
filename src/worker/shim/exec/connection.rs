//! A non-blocking, framed connection between a command in a job and the agent, which relays it to the client.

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

use crate::api::exec::{ExecRequest, Frame};
use crate::worker::sys;

pub const READ_BYTES: usize = 64 << 10;
/// Amount of unsent output at which the command's pipes are no longer read, which pauses the command.
const MAX_UNSENT: usize = 256 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Connection {
    socket: UnixStream,
    received: BytesMut,
    unsent: BytesMut,
}

/// Accepts a waiting connection, if it comes from the agent's user.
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
    /// Tells the agent that the connection was accepted, and waits for its request.
    pub fn handshake(mut socket: UnixStream) -> io::Result<(Connection, ExecRequest)> {
        socket.write_all(&Frame::Ready.to_bytes())?;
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

    /// Buffers the bytes that have arrived. Fails once the client has disconnected.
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

    /// Sends as much of the queued frames as the socket takes.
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
