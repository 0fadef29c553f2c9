//! The command of a job that `salloc` or `srun` has submitted. The command only holds the job's resources until the client is done.
//!
//! The client runs a step on the job's first node, whose task copies its input to a named pipe. The job's command reads the job's
//! exit code from that pipe. If the step is killed because the client is gone, the pipe closes and the job fails.

use std::{
    fs::{File, OpenOptions},
    io,
    path::PathBuf,
    sync::mpsc,
    thread,
};

use crate::{Failure, attach::outage::MAX_OUTAGE};

/// The `drigs slurm` subcommand that keeps an allocation of `salloc` or `srun` alive. Its first argument selects a mode.
pub const COMMAND: &str = "hold";
/// The `drigs slurm hold` mode that keeps the job running until the `salloc` or `srun` that submitted it exits.
pub const FOR_CLIENT: &str = "for-client";
/// The `drigs slurm hold` mode that keeps the job running until it is cancelled or reaches its time limit.
pub const FOREVER: &str = "forever";
/// The `drigs slurm hold` mode that `salloc` or `srun` runs inside its job, to pass its exit code to the job's main process.
pub const CONNECT: &str = "connect";

pub fn run(args: &[String]) -> Result<(), Failure> {
    let failed = |error: io::Error| {
        Failure::failed(format!(
            "cannot use the pipe between the job and the srun or salloc command that submitted it: {error}"
        ))
    };
    match args.first().map(String::as_str) {
        Some(FOREVER) => loop {
            thread::park();
        },
        Some(FOR_CLIENT) => match read_exit_code().map_err(failed)? {
            Some(0) => Ok(()),
            Some(code) => Err(Failure::quiet(code)),
            None => Err(Failure::failed(
                "ending the job, because the srun or salloc command that submitted this job is gone",
            )),
        },
        Some(CONNECT) => connect().map_err(failed),
        _ => Err(Failure::failed(
            "this command is for internal use: `salloc` and `srun` run it to keep their allocation alive",
        )),
    }
}

/// Waits for `salloc` or `srun` to send its exit code through the named pipe. Returns `None` if it never connects or sends none.
fn read_exit_code() -> io::Result<Option<u8>> {
    let path = create_pipe()?;
    let (sender, opened) = mpsc::channel();
    // Opening a named pipe blocks until its other end is open.
    thread::spawn(move || sender.send(File::open(path)));
    let Ok(pipe) = opened.recv_timeout(MAX_OUTAGE) else { return Ok(None) };
    Ok(io::read_to_string(pipe?)?.parse().ok())
}

fn connect() -> io::Result<()> {
    let mut pipe = OpenOptions::new().write(true).open(create_pipe()?)?;
    // Closing the pipe ends the job, so the exit code is written in one piece.
    let code = io::read_to_string(io::stdin())?;
    io::Write::write_all(&mut pipe, code.as_bytes())
}

#[cfg(not(target_os = "linux"))]
fn create_pipe() -> io::Result<PathBuf> {
    Err(io::Error::other("jobs run only on Linux"))
}

#[cfg(target_os = "linux")]
fn create_pipe() -> io::Result<PathBuf> {
    use rustix::fs::{CWD, FileType, Mode, mknodat};
    use rustix::io::Errno;

    let dir = std::env::var_os("DRIGS_TMPDIR")
        .ok_or_else(|| io::Error::other("DRIGS_TMPDIR is not set"))?;
    let path = PathBuf::from(dir).join("client.pipe");
    match mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0) {
        Ok(()) | Err(Errno::EXIST) => Ok(path),
        Err(error) => Err(error.into()),
    }
}
