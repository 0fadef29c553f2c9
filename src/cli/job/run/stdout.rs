//! Gives a redirected stdout the output of only a task's last attempt.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read as _, Seek as _, SeekFrom, Write as _},
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::fs::MetadataExt as _,
    },
};

use crate::{Failure, Screen};
use drigs_core::model::JobSpec;

/// The stdout of one task.
pub struct Stdout {
    /// Whether the attempts' outputs belong together: in a log with stderr, or because each attempt continues the one before.
    is_cumulative: bool,
    /// This process's stdout and its length before the task, if it is a regular file.
    file: Option<(File, u64)>,
    /// Holds the output of a job with retries, which a pipe could not take back.
    buffer: Option<File>,
    written: u64,
}

/// Returns the output streams to relay, as [`JobSpec::relays`] names them.
pub fn relayed() -> &'static [&'static str] {
    let identity = |it| open(it).and_then(|it| it.metadata().ok()).map(|it| (it.dev(), it.ino()));
    let (stdout, stderr) = (io::stdout(), io::stderr());
    match stdout.is_terminal() {
        true => &[],
        // One pipe keeps the order of both.
        false if identity(stdout.as_fd()) == identity(stderr.as_fd()) => &["stdout"],
        false => &["stdout", "stderr"],
    }
}

impl Stdout {
    pub fn new(spec: &JobSpec) -> io::Result<Stdout> {
        let continues =
            spec.checkpoint.is_some() || spec.remote().resumable || spec.remote().service.is_some();
        let is_cumulative = continues || !spec.relays("stderr");
        let length = |it: &File| it.metadata().ok().filter(|it| it.is_file()).map(|it| it.len());
        let file = open(io::stdout().as_fd()).and_then(|it| length(&it).map(|length| (it, length)));
        let is_buffered = !is_cumulative && file.is_none() && spec.retry.max > 0;
        Ok(Stdout {
            is_cumulative,
            file,
            buffer: is_buffered.then(tempfile::tempfile).transpose()?,
            written: 0,
        })
    }

    pub fn write(&mut self, bytes: &[u8], screen: &mut Screen<'_>) -> Result<(), Failure> {
        self.written += bytes.len() as u64;
        match &mut self.buffer {
            Some(buffer) => Ok(buffer.write_all(bytes)?),
            None => screen.write(bytes),
        }
    }

    /// Takes back what an earlier attempt has printed. Returns whether it could, or need not.
    pub fn restart(&mut self) -> bool {
        let written = std::mem::take(&mut self.written);
        let cut = |mut file: &File, length| {
            file.set_len(length).and_then(|()| file.seek(SeekFrom::Start(length))).is_ok()
        };
        match (&self.buffer, &self.file) {
            _ if written == 0 || self.is_cumulative => true,
            (Some(buffer), _) => cut(buffer, 0),
            // Other programs may write to the file too.
            (None, Some((file, start))) => {
                file.metadata().is_ok_and(|it| it.len() == start + written) && cut(file, *start)
            }
            (None, None) => false,
        }
    }

    pub fn finish(self, screen: &mut Screen<'_>) -> Result<(), Failure> {
        let Some(mut buffer) = self.buffer else { return Ok(()) };
        buffer.rewind()?;
        let mut chunk = vec![0; 1 << 20];
        while let count @ 1.. = buffer.read(&mut chunk)? {
            screen.write(&chunk[..count])?;
        }
        Ok(())
    }
}

fn open(descriptor: BorrowedFd<'_>) -> Option<File> {
    descriptor.try_clone_to_owned().ok().map(File::from)
}
