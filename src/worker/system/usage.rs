//! Reads the CPU time and memory of a job's processes from `/proc`.

use super::docker::Contained;
use super::process::{Process, Stat, descendants};
use super::sys;
use drigs_client::proc;
use drigs_core::model::{Bytes, Millis};

/// The CPU and memory usage of a job's processes at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessUsage {
    /// CPU time so far, including that of exited processes.
    pub cpu_time: Millis,
    /// Resident memory. Pages that several of the processes share count once.
    pub memory: Bytes,
    /// The highest peak resident memory (`VmHWM`) of any single process of the job.
    pub largest_peak: Bytes,
}

/// Sums the CPU and memory usage of a job's processes: the descendants of the process `root` and, optionally, `root` itself. `all`
/// is the machine's process table. Returns `None` if none of the job's processes is left.
pub fn measure(all: &[Stat], root: Process, includes_root: bool) -> Option<ProcessUsage> {
    let mut processes = descendants(all, &[root], Process::is_there);
    let (own_ticks, mut ticks) = cpu_ticks(root).filter(|_| root.is_there())?;
    ticks += if includes_root { own_ticks } else { 0 };
    // Parents come before their children, so a child that is reaped meanwhile may be missed, but never counts twice.
    let times = processes.iter().filter_map(|process| cpu_ticks(*process));
    ticks += times.map(|(own, children)| own + children).sum::<u64>();
    processes.extend(includes_root.then_some(root));

    let resident = |process: &Process| {
        let status = proc::status(process.pid)?;
        Some((*process, status.vmrss? * 1024, status.vmhwm? * 1024))
    };
    let sizes: Vec<_> = processes.iter().filter_map(resident).collect();
    let largest = sizes.iter().map(|(_, resident, _)| *resident).max()?;
    let mut memory: u64 = sizes.iter().map(|(_, resident, _)| resident).sum();
    // The proportional set size is slow to read, so it is used only if shared pages could distort the sum by more than 3%.
    if memory - largest > largest / 32 {
        let proportional = |(process, resident, _): &(Process, u64, u64)| {
            proc::memory_totals(process.pid)
                .and_then(|mut it| it.remove("Pss"))
                .unwrap_or(*resident)
        };
        let alive = sizes.iter().filter(|(process, ..)| process.is_alive());
        memory = alive.map(proportional).sum::<u64>().max(largest);
    }
    Some(ProcessUsage {
        cpu_time: Millis(ticks * 1000 / sys::ticks_per_second()),
        memory: Bytes(memory),
        largest_peak: Bytes(sizes.iter().map(|(.., peak)| *peak).max()?),
    })
}

/// Returns the first process of a container, or `None` if the container is not running or its processes are not visible here.
pub fn container_root(container: &Contained) -> Option<Process> {
    let state = container.inspect("{{.State.Pid}} {{.Id}}").ok()?;
    let (pid, id) = state.split_once(' ')?;
    let process = Process::with_pid(pid.parse().ok()?)?;
    // If Docker runs in another pid namespace, the pid names an unrelated process.
    process.is_in_container(id).then_some(process)
}

/// Returns the CPU time of a process and that of its reaped descendants, in clock ticks.
fn cpu_ticks(process: Process) -> Option<(u64, u64)> {
    let stat = proc::stat(process.pid)?;
    Some((stat.utime + stat.stime, u64::try_from(stat.cutime + stat.cstime).ok()?))
}
