//! Passes the attempt's [`INPUT`] to its command through a pipe, and tells the client how much the command has read.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Write as _},
    os::{
        fd::OwnedFd,
        unix::fs::{
            FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _,
            PermissionsExt as _,
        },
    },
    path::{Path, PathBuf},
    rc::Rc,
    time::{Duration, Instant},
};

use rustix::fs::{OFlags, fcntl_setfl};

use super::spool::Spool;
use crate::data::relay::{self, CLIENT_TIMEOUT, INPUT, INPUT_END};
use crate::shim::tree;
use crate::system::docker::Contained;
use drigs_client::api::stdio::{Frame, INPUT_WINDOW};

const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Input {
    dir: PathBuf,
    spool: Rc<Spool>,
    /// The pipe's read end, which tells how much is unread even after the command has exited.
    reader: File,
    /// The write ends. The first gets the input, and all are closed at its end.
    writers: Vec<File>,
    /// The Docker container whose own pipe is still to be found. Docker's client would read all input at once.
    container: Option<Contained>,
    written: u64,
    consumed: u64,
    active_at: Instant,
    checked_at: Instant,
    client_seen_at: Instant,
}

impl Input {
    /// Also returns the command's stdin.
    pub fn new(
        dir: &Path,
        spool: Rc<Spool>,
        container: Option<Contained>,
    ) -> io::Result<(Input, File)> {
        let (reader, writer) = io::pipe()?;
        let (reader, writer) =
            (File::from(OwnedFd::from(reader)), File::from(OwnedFd::from(writer)));
        // The job must be able to open /dev/stdin under any uid.
        reader.set_permissions(Permissions::from_mode(0o444))?;
        fcntl_setfl(&writer, OFlags::NONBLOCK)?;
        let (stdin, now) = (reader.try_clone()?, Instant::now());
        let input = Input {
            dir: dir.to_owned(),
            spool,
            reader,
            writers: vec![writer],
            container,
            written: 0,
            consumed: 0,
            active_at: now,
            checked_at: now,
            client_seen_at: now,
        };
        Ok((input, stdin))
    }

    /// Returns when to call [`pump`](Self::pump) again, unless the command has read all input.
    pub fn interval(&self) -> Option<Duration> {
        let is_done = self.writers.is_empty() && self.consumed == self.written;
        (!is_done).then(|| (self.active_at.elapsed() / 8).clamp(MIN_INTERVAL, MAX_INTERVAL))
    }

    /// Never waits for the command or the client.
    pub fn pump(&mut self) {
        if self.container.is_none() && !self.writers.is_empty() {
            // The next call repeats what fails.
            let _ = self.write();
        } else if self.checked_at.elapsed() > MAX_INTERVAL && self.dir.join(INPUT).exists() {
            self.find_container();
        }
        let length = || fs::read_to_string(self.dir.join(INPUT_END)).ok()?.parse().ok();
        if !self.writers.is_empty() && length() == Some(self.written) {
            (self.writers, self.container) = (Vec::new(), None);
        }
        self.report();
    }

    /// Whether the command waits for input that can no longer come.
    pub fn is_starved(&mut self) -> bool {
        if self.writers.is_empty() || self.spool.has_client() {
            self.client_seen_at = Instant::now();
        }
        self.client_seen_at.elapsed() > CLIENT_TIMEOUT
            && self.consumed == self.written
            && (self.consumed > 0 || tree::alive().iter().any(|it| self.is_read_by(&it.proc_dir())))
    }

    /// Reports the last reads, and deletes the input. Returns whether the command has read any.
    pub fn finish(&mut self) -> bool {
        self.report();
        let _ = fs::remove_file(self.dir.join(INPUT));
        self.consumed > 0
    }

    fn write(&mut self) -> io::Result<()> {
        let file = OpenOptions::new().read(true).write(true).open(self.dir.join(INPUT))?;
        let available = file.metadata()?.len().saturating_sub(self.written);
        let mut buffer = vec![0; available.min(INPUT_WINDOW as u64) as usize];
        if buffer.is_empty() {
            return Ok(());
        }
        if self.consumed > 0 {
            let _ = rustix::pipe::fcntl_setpipe_size(&self.reader, INPUT_WINDOW);
        }
        let capacity = rustix::pipe::fcntl_getpipe_size(&self.reader)?;
        buffer.truncate(capacity.saturating_sub((self.written - self.consumed) as usize));
        file.read_exact_at(&mut buffer, self.written)?;
        let count = self.writers[0].write(&buffer)? as u64;
        relay::free(&file, self.written, self.written + count);
        self.written += count;
        Ok(())
    }

    fn report(&mut self) {
        let Ok(unread) = rustix::io::ioctl_fionread(&self.reader) else { return };
        let consumed = self.written.saturating_sub(unread);
        if consumed > self.consumed {
            (self.consumed, self.active_at) = (consumed, Instant::now());
            self.spool.write(&Frame::Consumed(consumed));
        }
    }

    /// Changes to the container's own stdin once that runs. If this worker may not open it, Docker's client gets the input.
    fn find_container(&mut self) {
        self.checked_at = Instant::now();
        let pid = self
            .container
            .as_ref()
            .and_then(|it| it.inspect("{{.State.Pid}}").ok()?.trim().parse::<u32>().ok());
        let Some(pid) = pid.filter(|it| *it > 0) else { return };
        // Another pid namespace than the daemon's has other processes under that number.
        let id = self.container.take().and_then(|it| it.inspect("{{.Id}}").ok());
        let is_inside = |id: String| {
            fs::read_to_string(format!("/proc/{pid}/mountinfo"))
                .is_ok_and(|it| it.contains(id.trim()))
        };
        let path = format!("/proc/{pid}/fd/0");
        if !id.is_some_and(is_inside)
            || !fs::metadata(&path).is_ok_and(|it| it.file_type().is_fifo())
        {
            return;
        }
        let open = |writes: bool| {
            OpenOptions::new()
                .read(!writes)
                .write(writes)
                .custom_flags(libc::O_NONBLOCK)
                .open(&path)
        };
        if let (Ok(reader), Ok(writer)) = (open(false), open(true)) {
            self.reader = reader;
            self.writers.insert(0, writer);
        }
    }

    /// Whether a thread of the process with this directory in `/proc` is blocked in a call that reads the pipe. See proc_pid_syscall(5).
    fn is_read_by(&self, process: &Path) -> bool {
        let pipe = self.reader.metadata().ok().map(|it| format!("pipe:[{}]", it.ino()));
        let reads = |thread: PathBuf| {
            let text = fs::read_to_string(thread.join("syscall")).ok()?;
            let mut words = text.split(' ');
            let number = words.next()?.parse().ok()?;
            [libc::SYS_read, libc::SYS_readv, libc::SYS_splice].contains(&number).then_some(())?;
            let descriptor = u32::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok()?;
            thread
                .join(format!("fd/{descriptor}"))
                .read_link()
                .ok()?
                .into_os_string()
                .into_string()
                .ok()
        };
        let mut threads = fs::read_dir(process.join("task")).into_iter().flatten().flatten();
        threads.any(|it| reads(it.path()).is_some_and(|it| Some(it) == pipe))
    }
}
