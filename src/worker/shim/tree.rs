//! Sends signals to a job's processes, which are the descendants of its supervisor process (the shim). The shim is a subreaper,
//! so even processes that daemonize remain its descendants.

use rustix::process::{Pid, Signal, kill_process_group};

use crate::system::process::{Process, Stat, descendants};

/// Maximum number of passes over a job's process tree when killing it. Processes can fork during a pass, so passes repeat until
/// no new process appears. Any that remain, as with a fork bomb, are handled when the kill is retried.
const WALKS_PER_KILL: usize = 16;

pub fn alive() -> Vec<Process> {
    let own = Process::with_pid(std::process::id().cast_signed());
    descendants(&Stat::read_all(), own.as_slice(), Process::is_there)
}

/// Whether the process `pid` is one of the job's processes.
pub fn contains(pid: i32) -> bool {
    let own = std::process::id().cast_signed();
    // A parent that is younger than its child has only reused the pid of the real parent.
    let parent = |child: &Stat| {
        Stat::read(child.parent).filter(|it| it.process.start <= child.process.start)
    };
    std::iter::successors(Stat::read(pid), parent).any(|stat| stat.parent == own)
}

/// Signals all of the job's processes. Errors are ignored, because the caller sees which processes survive.
pub fn signal_all(signal: Signal) {
    for process in alive() {
        if apptainer_command(process).is_none() {
            let _ = process.signal(signal);
        }
        // A suspended process cannot handle the signal.
        let _ = process.signal(Signal::CONT);
    }
}

pub fn kill() {
    let mut killed = Vec::new();
    for _ in 0..WALKS_PER_KILL {
        let mut fresh = alive();
        fresh.retain(|process| !killed.contains(process));
        if fresh.is_empty() {
            return;
        }
        for process in &fresh {
            let _ = process.signal(Signal::KILL);
        }
        killed.extend(fresh);
    }
}

/// Signals the process group of a job's main process. That process must not have been reaped, or its group id could have been
/// reused.
pub fn signal_group(main: Process, signal: Signal) {
    signal_group_exactly(main, signal);
    signal_group_exactly(main, Signal::CONT);
}

/// Like [`signal_group`], but does not resume suspended processes.
pub fn signal_group_exactly(main: Process, signal: Signal) {
    let Some((command, all)) = apptainer_command(main) else {
        return Pid::from_raw(main.pid).map_or((), |group| _ = kill_process_group(group, signal));
    };
    let members = all.iter().filter(|it| [main.pid, command.pid].contains(&it.group));
    members.filter(|it| it.process != main).for_each(|it| _ = it.process.signal(signal));
}

/// If `parent` is the process in which Apptainer waits for a container's command, returns that command and all processes.
///
/// Such a parent passes every signal on. It must get none, or the command would get two, or one that it does not handle.
pub fn apptainer_command(parent: Process) -> Option<(Process, Vec<Stat>)> {
    let is_apptainer = |process: Process| {
        let line = || drigs_client::proc::read_memory_file(process.pid, "cmdline");
        std::fs::read(process.proc_dir().join("comm")).is_ok_and(|it| it == b"starter\n")
            && line().is_ok_and(|it| it.starts_with(b"Apptainer runtime parent"))
    };
    let all = is_apptainer(parent).then(Stat::read_all)?;
    let children = all.iter().filter(|it| it.parent == parent.pid && !it.zombie);
    let command = children.map(|it| it.process).find(|child| !is_apptainer(*child))?;
    Some((command, all))
}
