//! Reads the files of `/proc` that need a process's memory lock: `environ`, `cmdline` and `smaps_rollup`. A GPU driver holds that lock
//! while it pins memory, and for good if it hangs. A read that blocks is left to its thread.

use std::{
    cell::Cell,
    fmt::Display,
    fs::{self, File},
    io::{self, ErrorKind, Read as _},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A reader that sleeps at this many checks is blocked. One that only lacks a CPU does not sleep.
const MAX_SLEEPS: u32 = 5;
const MAX_BLOCKED: usize = 256;

/// The blocked readers, each with the directory of its process.
static BLOCKED: Mutex<Vec<(PathBuf, JoinHandle<()>)>> = Mutex::new(Vec::new());

thread_local! {
    static CPU_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Returns the contents of `/proc/PID/FILE`. Afterwards the caller has no more threads than before, unless the read has blocked.
///
/// # Errors
/// `WouldBlock` after a quarter of a second, or at once while an earlier read of that process is blocked. Otherwise the file's error.
pub fn read_memory_file(pid: impl Display, file: &str) -> io::Result<Vec<u8>> {
    read(Path::new("/proc").join(pid.to_string()), file)
}

/// Returns the CPU time that [`read_memory_file`] has used on behalf of this thread.
pub fn reading_cpu_time() -> Duration {
    CPU_TIME.get()
}

fn read(dir: PathBuf, file: &str) -> io::Result<Vec<u8>> {
    let blocked = || BLOCKED.lock().unwrap_or_else(PoisonError::into_inner);
    let is_refused = {
        let mut all = blocked();
        all.retain(|(_, reader)| !reader.is_finished());
        all.len() >= MAX_BLOCKED || all.iter().any(|(other, _)| *other == dir)
    };
    if is_refused {
        return Err(ErrorKind::WouldBlock.into());
    }
    let (path, (sender, receiver)) = (dir.join(file), mpsc::channel());
    let task = Arc::new(OnceLock::new());
    let own = task.clone();
    let reader = thread::Builder::new().spawn(move || {
        if let Ok(link) = fs::read_link("/proc/thread-self") {
            own.get_or_init(|| Path::new("/proc").join(link));
        }
        let mut bytes = Vec::with_capacity(8 << 10);
        let result = File::open(path).and_then(|it| it.take(u64::MAX).read_to_end(&mut bytes));
        let used = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let _ = sender.send((result.map(|_| bytes), used));
    })?;
    let mut sleeps = 0;
    while sleeps < MAX_SLEEPS {
        match receiver.recv_timeout(CHECK_INTERVAL) {
            Ok((result, used)) => {
                CPU_TIME.set(CPU_TIME.get() + used);
                let _ = reader.join();
                // The kernel lists a thread a little longer than `join` waits, and a process with two threads must not fork.
                while task.get().is_some_and(|it| it.exists()) {
                    thread::sleep(Duration::from_micros(20));
                }
                return result;
            }
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                let stat = task.get().and_then(|it| super::stat_file::read_stat(&it.join("stat")));
                sleeps += u32::from(stat.is_some_and(|it| matches!(it.state, 'D' | 'S')));
            }
        }
    }
    blocked().push((dir, reader));
    Err(ErrorKind::WouldBlock.into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    /// cloudfoundry/garden-runc-release#91, mej/nhc#156
    #[test]
    fn a_blocked_process_costs_one_thread_and_is_read_again_later() {
        let dir = tempfile::tempdir().unwrap();
        let (fifo, read) = (dir.path().join("environ"), |file| read(dir.path().to_owned(), file));
        mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
        fs::write(dir.path().join("cmdline"), "train").unwrap();
        for file in ["environ", "environ", "cmdline"] {
            assert_eq!(read(file).unwrap_err().kind(), ErrorKind::WouldBlock);
        }
        assert_eq!(BLOCKED.lock().unwrap().iter().filter(|it| it.0 == dir.path()).count(), 1);
        assert!(!read_memory_file("self", "cmdline").unwrap().is_empty());
        fs::write(fifo, "A=1").unwrap();
        test_support::wait::wait_until("the reader ends", || read("cmdline").is_ok());
    }
}
