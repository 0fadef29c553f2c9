//! Runs system tools, such as `docker` and `systemctl`, with a timeout.

use std::{
    env,
    fs::File,
    io::{self, Read as _, Seek as _},
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::fs::{MemfdFlags, memfd_create};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum wait for a timed-out tool to exit after SIGKILL, which has no effect while the process is blocked in a device driver.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// Returns the first file named `program` in `PATH`.
pub fn on_path(program: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|dir| dir.join(program)).find(|path| path.is_file())
}

/// Runs `command` and returns the first MiB of its standard output. Starts no thread, so it is safe in a job's supervisor process
/// (the shim), which must stay single-threaded.
///
/// # Errors
/// `TimedOut` if the command was killed after `timeout`; the command's own error message if it failed.
pub fn output(command: &mut Command, timeout: Duration) -> io::Result<String> {
    // Unlike a pipe, a memory file never blocks the writer or the reader.
    let memory_file = || memfd_create("tool-output", MemfdFlags::CLOEXEC).map(File::from);
    let (stdout, stderr) = (memory_file()?, memory_file()?);
    command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut child = command.spawn()?;
    let program = command.get_program().display();
    let Some(status) = poll(timeout, || child.try_wait())? else {
        child.kill()?;
        poll(KILL_TIMEOUT, || child.try_wait())?;
        let message = format!("{program} did not finish within {timeout:?}");
        return Err(io::Error::new(io::ErrorKind::TimedOut, message));
    };
    let stdout = read(stdout)?;
    if status.success() {
        return Ok(stdout);
    }
    let stderr = read(stderr)?;
    // `nvidia-smi` prints its errors to standard output.
    let message = if stderr.trim().is_empty() { stdout } else { stderr };
    Err(io::Error::other(match message.trim() {
        "" => format!("{program} failed ({status})"),
        message => message.replace('\n', "; "),
    }))
}

fn poll<T>(
    timeout: Duration,
    mut attempt: impl FnMut() -> io::Result<Option<T>>,
) -> io::Result<Option<T>> {
    let started = Instant::now();
    loop {
        match attempt()? {
            None if started.elapsed() < timeout => std::thread::sleep(POLL_INTERVAL),
            result => return Ok(result),
        }
    }
}

fn read(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Result<String, String> {
        output(Command::new("sh").args(["-c", script]), Duration::from_secs(60))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_failure_carries_the_tools_message() {
        assert_eq!(shell("echo out; echo denied >&2; exit 1").unwrap_err(), "denied");
        assert_eq!(shell("echo one; echo two; exit 1").unwrap_err(), "one; two");
        assert_eq!(shell("exit 3").unwrap_err(), "sh failed (exit status: 3)");
    }

    #[test]
    fn output_larger_than_a_pipe_does_not_block() {
        assert_eq!(shell("head -c 200000 /dev/zero").unwrap().len(), 200_000);
    }
}
