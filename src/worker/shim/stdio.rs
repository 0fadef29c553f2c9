//! Connects a job's stdin, stdout and stderr to files that the user chose.
//!
//! A [`Helper`] opens and writes each file. The shim sends it the output through a socket. The helper answers with an empty line once
//! the file is open, and with one line for each problem.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read as _, Write as _},
    net::Shutdown,
    os::fd::AsFd as _,
    os::unix::{fs::OpenOptionsExt as _, net::UnixStream},
    path::Path,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags},
    fs::Mode,
    process::{chdir, umask},
};

use super::{helper::Helper, start::StartError};
use crate::data::attempt_dir::JobStdio;
use crate::system::account::switch_user;
use crate::system::descriptors;
use crate::system::sys::{self, SingleThreaded, error_text};

/// Maximum wait for a file to open. A job then starts without knowing whether its output file can be opened.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of bytes that may wait to be written to one of a job's output files. At this limit, the job's output is no longer
/// read, so the job blocks when it prints.
const MAX_BACKLOG_BYTES: usize = 4 << 20;
const COPY_BYTES: usize = 256 << 10;

/// A file, chosen by the user, to which a helper process writes a copy of a job's output. Only [`open`](Self::open) and
/// [`close`](Self::close) can block.
#[derive(Debug)]
pub struct OutputFile {
    path: String,
    helper: Helper,
    /// Job output that has not yet been sent to the helper process that writes the file.
    backlog: VecDeque<u8>,
    /// Error messages from the helper process that writes the output file, buffered until the shim reads them.
    replies: Vec<u8>,
    /// Whether the helper process that writes the file has exited, as shown by its socket closing.
    has_exited: bool,
    /// Whether the output so far ends within a line.
    is_mid_line: bool,
}

/// Opens the file `path` for use as a job's standard input.
pub fn open_input(
    proof: &SingleThreaded,
    stdio: &JobStdio,
    path: &str,
) -> Result<File, StartError> {
    let failed = |cause: &str| format!("cannot open the input file `{path}`: {cause}");
    let helper = start_helper(proof, stdio, |socket| {
        let file = File::open(path).map_err(|error| failed(&error_text(&error)))?;
        let sent = descriptors::send(socket.as_fd(), b"\n", file.as_fd());
        sent.map(drop).map_err(|error| failed(&error_text(&error)))
    })?;
    helper.socket.set_read_timeout(Some(OPEN_TIMEOUT))?;
    let mut reader = descriptors::Reader { socket: &helper.socket, descriptors: VecDeque::new() };
    let mut reply = String::new();
    let _ = reader.read_to_string(&mut reply);
    match reader.descriptors.pop_front() {
        Some(file) => Ok(file.into()),
        None if reply.is_empty() => {
            Err(StartError::new(failed("opening the file timed out; check its file system")))
        }
        None => Err(StartError::new(reply.trim_end())),
    }
}

impl OutputFile {
    /// Opens the file `path`, and creates the file with the job's `umask` if necessary.
    pub fn open(
        proof: &SingleThreaded,
        stdio: &JobStdio,
        path: &str,
        job_umask: u32,
    ) -> Result<OutputFile, StartError> {
        let helper = start_helper(proof, stdio, |socket| {
            umask(Mode::from_bits_truncate(job_umask));
            let file = create(path, stdio).map_err(|error| {
                let hint = match error.kind() {
                    ErrorKind::NotFound => "; create its directory before submitting the job",
                    _ => "",
                };
                format!("cannot open the output file `{path}`: {}{hint}", error_text(&error))
            })?;
            reply(socket, "");
            copy(socket, file, path);
            Ok(())
        })?;
        helper.socket.set_nonblocking(true)?;
        sys::wait_readable(helper.socket.as_fd(), OPEN_TIMEOUT)?;
        let (backlog, replies) = Default::default();
        let mut file = OutputFile {
            path: path.into(),
            helper,
            backlog,
            replies,
            has_exited: false,
            is_mid_line: false,
        };
        match file.take_problems().into_iter().next() {
            Some(problem) => Err(StartError::new(problem)),
            None => Ok(file),
        }
    }

    /// Adds job output to the queue for this file. Sends as much of the queue as possible, without blocking, to the helper process
    /// that writes the file.
    pub fn write(&mut self, bytes: &[u8]) {
        self.is_mid_line = bytes.last().map_or(self.is_mid_line, |last| *last != b'\n');
        self.backlog.extend(bytes);
        while !self.backlog.is_empty() {
            match (&self.helper.socket).write(self.backlog.as_slices().0) {
                Ok(count) => drop(self.backlog.drain(..count)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => self.backlog.clear(),
            }
        }
    }

    /// Like [`write`](Self::write), but starts `text` on a new line.
    pub fn write_lines(&mut self, text: &str) {
        if self.is_mid_line && !text.is_empty() {
            self.write(b"\n");
        }
        self.write(text.as_bytes());
    }

    /// Whether the queue of output for this file is full. The caller must then stop reading the job's output until the queue
    /// drains.
    pub fn is_backlogged(&self) -> bool {
        self.backlog.len() >= MAX_BACKLOG_BYTES
    }

    /// Returns the socket to poll to learn when to call [`write`](Self::write) or [`take_problems`](Self::take_problems) again.
    /// Returns `None` once the process that writes the file has exited.
    pub fn poll_fd(&self) -> Option<PollFd<'_>> {
        let write = if self.backlog.is_empty() { PollFlags::empty() } else { PollFlags::OUT };
        (!self.has_exited).then(|| PollFd::new(&self.helper.socket, PollFlags::IN | write))
    }

    /// Returns the errors in writing this output file that have occurred since the last call, as messages for the user.
    pub fn take_problems(&mut self) -> Vec<String> {
        let was_running = !self.has_exited;
        let mut problems = self.receive();
        if was_running && self.has_exited && problems.is_empty() {
            problems.push(format!("the process that writes `{}` was killed", self.path));
        }
        problems
    }

    /// Waits until the job's remaining output has been written to this file, or until `deadline`. Returns any errors as messages
    /// for the user.
    pub fn close(mut self, deadline: Instant) -> Vec<String> {
        let mut problems = Vec::new();
        loop {
            self.write(&[]);
            if self.backlog.is_empty() {
                let _ = self.helper.socket.shutdown(Shutdown::Write);
            }
            problems.extend(self.receive());
            let Some(event) = self.poll_fd() else { return problems };
            let Some(left) = deadline.checked_duration_since(Instant::now()) else {
                problems.push(format!(
                    "`{}` lacks the end of the job's output, because the file accepts data too slowly",
                    self.path
                ));
                return problems;
            };
            let _ = sys::poll_events(&mut [event], left);
        }
    }

    fn receive(&mut self) -> Vec<String> {
        let read = (&self.helper.socket).read_to_end(&mut self.replies);
        self.has_exited = !read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        let end = self.replies.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = self.replies.drain(..end).collect();
        let lines = String::from_utf8_lossy(&lines);
        lines.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
    }
}

/// Starts a helper that runs `main` as the job's user, in the job's working directory. It reports any error as a line on its socket.
fn start_helper(
    proof: &SingleThreaded,
    stdio: &JobStdio,
    main: impl FnOnce(&UnixStream) -> Result<(), String>,
) -> io::Result<Helper> {
    Helper::start(proof, c"drigs-stdio", |socket| {
        if let Err(problem) = enter(stdio).and_then(|()| main(socket)) {
            reply(socket, &problem);
        }
    })
}

/// Switches to the job's user, and enters the first of the job's possible working directories that the user can access.
fn enter(stdio: &JobStdio) -> Result<(), String> {
    switch_user(stdio.account.as_ref())
        .map_err(|error| format!("cannot switch to the job's user: {}", error_text(&error)))?;
    let mut problem = String::from("the job has no working directory on this worker");
    for dir in &stdio.dirs {
        let Err(errno) = chdir(dir) else { return Ok(()) };
        problem =
            format!("cannot enter the working directory `{dir}`: {}", error_text(&errno.into()));
    }
    Err(problem)
}

/// Opens an output file. Writes always append, so that processes that share the file do not overwrite each other's output.
fn create(path: &str, stdio: &JobStdio) -> io::Result<File> {
    for dir in stdio.new_dirs.iter().filter(|dir| Path::new(path).starts_with(dir)) {
        if let Err(error) = fs::create_dir(dir)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error);
        }
    }
    let truncates = !stdio.files.append && !stdio.is_shared;
    let truncate = if truncates { libc::O_TRUNC } else { 0 };
    OpenOptions::new().append(true).create(true).custom_flags(truncate | libc::O_NOCTTY).open(path)
}

/// Copies the job's output from the shim to `file` until the shim closes the socket. Output that the file rejects is skipped, so a
/// full disk does not stop the job. Only the first failure is reported.
fn copy(mut socket: &UnixStream, mut file: File, path: &str) {
    let (mut buffer, mut has_failed) = (vec![0; COPY_BYTES], false);
    while let Ok(count @ 1..) = socket.read(&mut buffer) {
        if let Err(error) = file.write_all(&buffer[..count])
            && !std::mem::replace(&mut has_failed, true)
        {
            let cause = error_text(&error);
            reply(socket, &format!("`{path}` lacks some of the job's output: {cause}"));
        }
    }
}

fn reply(mut socket: &UnixStream, line: &str) {
    // The write fails only if the shim is gone.
    let _ = socket.write_all(format!("{}\n", line.replace('\n', " ")).as_bytes());
}
