//! Looks at this process's stdin without consuming it, so that a loop around `drigs run` keeps what the command does not read.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _},
    os::{
        fd::AsFd as _,
        unix::fs::{FileExt as _, FileTypeExt as _},
    },
};

use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use drigs_client::api::stdio::INPUT_WINDOW;

/// The size of a pipe. A command that reads nothing gets no more than this sent.
const FIRST_WINDOW: usize = 64 << 10;

/// A file, pipe or socket on stdin. No method waits for its writer.
pub struct Input {
    file: File,
    is_regular: bool,
    /// The number of bytes that the command has read.
    pub consumed: u64,
    /// What was read too early, on a system that cannot peek.
    ahead: Vec<u8>,
}

impl Input {
    /// Returns `None` for a terminal or another device, and for input that has ended.
    pub fn of_stdin() -> Option<Input> {
        let file = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
        let kind = file.metadata().ok()?.file_type();
        let mut input = Input { file, is_regular: kind.is_file(), consumed: 0, ahead: Vec::new() };
        let is_stream = kind.is_file() || kind.is_fifo() || kind.is_socket();
        (is_stream && input.peek(0).is_ok_and(|(data, has_ended)| !(data.is_empty() && has_ended)))
            .then_some(input)
    }

    /// Returns the next bytes from `offset`, which counts from the input's start, and whether the input ends after them.
    pub fn peek(&mut self, offset: u64) -> io::Result<(Bytes, bool)> {
        let skipped = offset.saturating_sub(self.consumed) as usize;
        let window = if self.consumed == 0 { FIRST_WINDOW } else { INPUT_WINDOW };
        if self.is_regular {
            let mut data = vec![0; window.saturating_sub(skipped)];
            let position = self.file.stream_position()? + skipped as u64;
            let count = self.file.read_at(&mut data, position)?;
            let has_ended = self.file.read_at(&mut [0], position + count as u64)? == 0;
            data.truncate(count);
            return Ok((data.into(), has_ended));
        }
        // A writer that is gone before the count adds nothing after it.
        let is_closed = self.is_closed()?;
        let available = self.ahead.len() + rustix::io::ioctl_fionread(&self.file)? as usize;
        let wanted = available.min(window);
        let data = if wanted > skipped { Bytes::from(self.head(wanted)?) } else { Bytes::new() };
        let data = data.slice(skipped.min(data.len())..);
        let has_ended = is_closed && skipped + data.len() >= available;
        Ok((data, has_ended))
    }

    /// Consumes the input up to `offset`.
    pub fn consume(&mut self, offset: u64) -> io::Result<()> {
        let count = offset.saturating_sub(self.consumed);
        self.consumed += count;
        if self.is_regular {
            return self.file.seek_relative(count as i64);
        }
        #[cfg(target_os = "linux")]
        if self.consumed == count {
            // Its size bounds what can be under way.
            let _ = rustix::pipe::fcntl_setpipe_size(&self.file, INPUT_WINDOW);
        }
        let early = self.ahead.drain(..self.ahead.len().min(count as usize)).count() as u64;
        // Another reader may have taken some.
        let count = (count - early).min(rustix::io::ioctl_fionread(&self.file)?);
        io::copy(&mut (&self.file).take(count), &mut io::sink()).map(drop)
    }

    fn is_closed(&self) -> io::Result<bool> {
        #[cfg(target_os = "linux")]
        let closed = PollFlags::HUP | PollFlags::RDHUP;
        #[cfg(not(target_os = "linux"))]
        let closed = PollFlags::HUP;
        let mut events = [PollFd::new(&self.file, closed | PollFlags::IN)];
        poll(&mut events, Some(&Timespec::default()))?;
        Ok(events[0].revents().intersects(closed))
    }

    /// Returns up to `count` bytes that are waiting in a pipe or socket.
    #[cfg(target_os = "linux")]
    fn head(&mut self, count: usize) -> io::Result<Vec<u8>> {
        use rustix::{net::RecvFlags, pipe};
        let mut data = vec![0; count];
        let count = if self.file.metadata()?.file_type().is_socket() {
            rustix::net::recv(&self.file, &mut data[..], RecvFlags::PEEK | RecvFlags::DONTWAIT)?.0
        } else {
            let (mut reader, writer) = io::pipe()?;
            let _ = pipe::fcntl_setpipe_size(&writer, pipe::fcntl_getpipe_size(&self.file)?);
            let count = pipe::tee(&self.file, &writer, count, pipe::SpliceFlags::NONBLOCK)?;
            reader.read_exact(&mut data[..count]).map(|()| count)?
        };
        data.truncate(count);
        Ok(data)
    }

    /// Only Linux has `tee(2)`.
    #[cfg(not(target_os = "linux"))]
    fn head(&mut self, count: usize) -> io::Result<Vec<u8>> {
        (&self.file)
            .take(count.saturating_sub(self.ahead.len()) as u64)
            .read_to_end(&mut self.ahead)?;
        Ok(self.ahead.clone())
    }
}
