//! Reads a job's stdout or stderr from a pipe, and masks secrets in it. Also copies it to the output file that the user chose, if
//! any.

use std::{fs::File, io::Read as _, rc::Rc, time::Instant};

use rustix::event::{PollFd, PollFlags};

use super::{mask::Masker, relay::spool::Spool, stdio::OutputFile};

/// Maximum number of bytes read from the job's output pipe before checking for signals again. Equals the largest pipe buffer that
/// a user can request.
const MAX_READ_BYTES: u64 = 1 << 20;

/// Reads a job's stdout, its stderr, or both from one pipe, in the job's shim.
#[derive(Debug)]
pub struct Capture {
    /// The non-blocking read end of the pipe.
    pub pipe: File,
    /// Hides the values of the job's secrets.
    pub masker: Option<Masker>,
    pub file: Option<OutputFile>,
    /// Gets the output too, as stderr if the flag is set.
    pub spool: Option<(Rc<Spool>, bool)>,
}

impl Capture {
    pub fn new(pipe: File) -> Capture {
        Capture { pipe, masker: None, file: None, spool: None }
    }

    /// Reads the job's pending output into the buffer `log`, and returns whether there was any. Reads nothing while too much
    /// earlier output is still waiting to be written to the user's output file.
    pub fn read_into(&mut self, log: &mut Vec<u8>) -> bool {
        let limit = if self.is_backlogged() { 0 } else { MAX_READ_BYTES };
        self.read_up_to(limit, log)
    }

    /// Appends the rest of the output to `log`, and waits until the output file is complete or `deadline` has passed. The file ends
    /// with `last_lines`.
    pub fn finish(&mut self, log: &mut Vec<u8>, last_lines: &str, deadline: Instant) {
        if self.file.is_some() || self.spool.is_some() {
            self.read_up_to(MAX_READ_BYTES, log);
        }
        let held_back = self.masker.as_mut().map(Masker::finish).unwrap_or_default();
        log.extend(&held_back);
        self.relay(&held_back);
        if let Some(mut file) = self.file.take() {
            file.write(&held_back);
            file.write_lines(last_lines);
            append_notices(log, file.close(deadline));
        }
    }

    /// Returns the file descriptors to poll to learn when [`read_into`](Self::read_into) has more of the job's output to move.
    pub fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let pipe = (!self.is_backlogged()).then(|| PollFd::new(&self.pipe, PollFlags::IN));
        pipe.into_iter().chain(self.file.as_ref().and_then(OutputFile::poll_fd))
    }

    fn relay(&self, bytes: &[u8]) {
        self.spool.iter().for_each(|(spool, is_stderr)| spool.write_output(*is_stderr, bytes));
    }

    fn is_backlogged(&self) -> bool {
        self.file.as_ref().is_some_and(OutputFile::is_backlogged)
            || self.spool.as_ref().is_some_and(|it| it.0.is_backlogged())
    }

    fn read_up_to(&mut self, limit: u64, log: &mut Vec<u8>) -> bool {
        let before = log.len();
        // Ends with `WouldBlock` when the pipe is empty.
        let _ = (&self.pipe).take(limit).read_to_end(log);
        let has_output = log.len() > before;
        if let Some(masker) = &mut self.masker {
            let masked = masker.push(&log[before..]);
            log.splice(before.., masked);
        }
        self.relay(&log[before..]);
        if let Some(file) = &mut self.file {
            file.write(&log[before..]);
            append_notices(log, file.take_problems());
        }
        has_output
    }
}

fn append_notices(log: &mut Vec<u8>, notices: Vec<String>) {
    for notice in notices {
        log.extend(format!("drigs: {notice}\n").as_bytes());
    }
}
