//! The pipe that is a job's stdout and stderr. Unlike a file, it cannot be truncated by `>/dev/stderr`.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io,
    os::fd::{AsRawFd as _, BorrowedFd},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, FileType, Mode, mknodat};

/// Creates the pipe for a job's stdout and stderr, and returns its non-blocking read end.
///
/// The pipe is a FIFO named after the job's log file, `output`, and is unlinked at once. `/proc/PID/fd` still shows its name, which
/// lets the worker find the job that a process belongs to.
pub fn create(output: &Path) -> io::Result<File> {
    let path = output.with_extension("pipe");
    mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    // With write access, the shim's end never reports end-of-file, so it can always be polled.
    let reader =
        OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(&path);
    fs::remove_file(&path)?;
    let reader = reader?;
    // The job must be able to open /dev/stderr under any uid. Other users have no path to the deleted FIFO.
    reader.set_permissions(Permissions::from_mode(0o666))?;
    Ok(reader)
}

/// Opens a blocking write end of `pipe`, for use as the job's stdout and stderr.
pub fn open_writer(pipe: BorrowedFd<'_>) -> io::Result<File> {
    OpenOptions::new().write(true).open(format!("/proc/self/fd/{}", pipe.as_raw_fd()))
}

/// Returns the path that `/proc/PID/fd` shows for the pipe that feeds the log file `output`. It is used to find the processes
/// that print to a job's log.
pub fn proc_link(output: &Path) -> PathBuf {
    output.with_extension("pipe (deleted)")
}
