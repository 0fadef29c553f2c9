//! Decides when the job of `drigs shell --idle-timeout` has been idle for too long.

use std::time::{Duration, Instant};

use rustix::process::{Signal, getppid};

use crate::data::attempt_dir::Launch;
use crate::data::scope::Scope;
use crate::system::process::{self, Process, Stat};
use crate::system::sys;
use drigs_core::model::Sort as _;

/// The signal with which `drigs exec` and SSH sessions restart the timer. Its default action is to do nothing.
pub const IN_USE: Signal = Signal::URG;
/// Maximum time between two looks at the job's processes.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// The share of one CPU from which the job's processes count as working.
const BUSY_CPU: f64 = 0.05;

/// Measures the time since the job was last used. It notices foreground programs and CPU use itself; the caller reports other use.
pub struct IdleTimer {
    timeout: Duration,
    scope: Scope,
    used_at: Instant,
    checked_at: Instant,
    /// The CPU time of the job's processes at the last check, in clock ticks.
    cpu_ticks: u64,
}

/// The fields of `/proc/<pid>/stat` that show use.
struct Activity {
    /// The foreground process group of the process's terminal; -1 without a terminal.
    foreground: i32,
    /// The CPU time of the process and of the children that it has reaped.
    cpu_ticks: u64,
}

impl IdleTimer {
    /// Starts the timer. Call it in the job's main process.
    pub fn new(timeout: Duration, job: &Launch) -> IdleTimer {
        let now = Instant::now();
        IdleTimer { timeout, scope: Scope::of(job), used_at: now, checked_at: now, cpu_ticks: 0 }
    }

    pub fn restart(&mut self) {
        self.used_at = Instant::now();
    }

    /// Returns when to call [`IdleTimer::has_expired`] next.
    pub fn next_check(&self) -> Instant {
        self.checked_at + MAX_INTERVAL.min(self.timeout / 4)
    }

    /// Looks at the job's processes if that is due, and returns whether the job has been idle for the whole timeout.
    pub fn has_expired(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_check() {
            return false;
        }
        // A check is late by the time for which the job, with this process, was suspended.
        let delay = now - self.next_check();
        (self.used_at, self.checked_at) = (now.min(self.used_at + delay), self.checked_at + delay);
        let processes = self.processes();
        let cpu_ticks: u64 = processes.iter().map(|(_, activity)| activity.cpu_ticks).sum();
        let cpu = cpu_ticks.saturating_sub(self.cpu_ticks) as f64 / sys::ticks_per_second() as f64;
        let is_working = cpu >= BUSY_CPU * (now - self.checked_at).as_secs_f64();
        // A container that has not been found is still starting, or may be in use.
        if is_working || self.scope.lacks_container() || processes.iter().any(is_foreground_program)
        {
            self.used_at = now;
        }
        (self.checked_at, self.cpu_ticks) = (now, cpu_ticks);
        self.used_at.elapsed() >= self.timeout
    }

    /// Returns the shim's descendants other than this process, and the processes in the job's container.
    fn processes(&mut self) -> Vec<(Stat, Activity)> {
        let shim = getppid().map_or(0, |pid| pid.as_raw_nonzero().get());
        let mut all = [process::subtree(shim), self.scope.processes(shim)].concat();
        all.order_by_key(|stat| stat.process);
        all.dedup_by_key(|stat| stat.process);
        all.retain(|stat| stat.process.pid != std::process::id().cast_signed());
        all.into_iter().filter_map(|stat| Some((stat, Activity::read(stat.process)?))).collect()
    }
}

/// Whether an interactive shell runs the process in the foreground. A shell with job control ignores SIGTSTP, and its commands do
/// not (POSIX, `sh`, "Asynchronous events").
fn is_foreground_program((stat, activity): &(Stat, Activity)) -> bool {
    let is_shell = |process: Process| process.ignores(Signal::TSTP);
    stat.group == activity.foreground
        && !is_shell(stat.process)
        && Process::with_pid(stat.parent).is_some_and(is_shell)
}

impl Activity {
    fn read(process: Process) -> Option<Activity> {
        let stat = drigs_client::proc::stat(process.pid)?;
        let cpu_ticks = (stat.utime + stat.stime).checked_add_signed(stat.cutime + stat.cstime)?;
        Some(Activity { foreground: stat.tpgid, cpu_ticks })
    }
}
