//! Finds and kills the processes that an attempt leaves behind when its shim dies.
//!
//! A process is signalled only with proof that it belongs to the attempt: it is in the attempt's cgroup, has the attempt's random
//! `DRIGS_ATTEMPT_NONCE` in its environment, or matches a recorded pid and start time.

use std::{
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::process::{Signal, geteuid};

use super::record::Prepared;
use crate::system::cgroup::Group;
use crate::system::env::NONCE;
use crate::system::pipe;
use crate::system::process::{Process, Stat, descendants};

const TERM_GRACE: Duration = Duration::from_secs(2);
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
const KILL_AGAIN_AFTER: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The evidence used to recognize an attempt's processes, so that unrelated ones are never killed: the attempt's launch settings,
/// and the processes already known to belong to it.
#[derive(Clone, Copy, Debug)]
pub struct Proof<'a> {
    /// The attempt's `launch.json`, which has the random marker that its processes carry in their environment. `None` if the file
    /// is lost.
    pub prepared: Option<&'a Prepared>,
    pub known: &'a [Process],
}

/// Terminates the attempt's processes, and returns those that survive SIGKILL. Blocks for up to about a minute.
pub fn terminate(proof: Proof<'_>) -> Vec<Process> {
    if signal_all(proof, Signal::TERM, TERM_GRACE).is_empty() {
        return Vec::new();
    }
    let began = Instant::now();
    loop {
        let survivors = signal_all(proof, Signal::KILL, KILL_AGAIN_AFTER);
        if survivors.is_empty() || began.elapsed() > KILL_TIMEOUT {
            return survivors;
        }
    }
}

/// Sends SIGKILL to the attempt's processes, also to those in a container, without waiting for them to exit.
pub(crate) fn kill(prepared: &Prepared) {
    for process in find(Proof { prepared: Some(prepared), known: &[] }) {
        let _ = process.signal(Signal::KILL);
    }
}

/// Whether any process of the attempt is alive.
pub fn any(prepared: &Prepared) -> bool {
    !find(Proof { prepared: Some(prepared), known: &[] }).is_empty()
}

/// Returns the supervising processes (shims) of all attempts in the worker data directory `root`, even if it was deleted.
pub fn shims_of(root: &Path) -> Vec<Process> {
    let is_for = |process: &Process| {
        let args =
            || drigs_client::proc::read_memory_file(process.pid, "cmdline").unwrap_or_default();
        process.is_shim()
            && args().split(|byte| *byte == 0).any(|arg| arg == root.as_os_str().as_bytes())
            && !sees_another(*process, root)
    };
    let all = Stat::read_all().into_iter().filter(|stat| !stat.zombie).map(|stat| stat.process);
    all.filter(|process| has_job_uid(*process)).filter(is_for).collect()
}

/// The live processes of an attempt, identified in `/proc` by having the attempt's output file or pipe open.
#[derive(Clone, Debug, Default)]
pub struct ByOutput {
    /// The shims that have the attempt's output file open.
    pub shims: Vec<Process>,
    /// Processes whose stdout or stderr goes to the attempt's output file or pipe. Readers such as `tail` are excluded.
    pub writers: Vec<Process>,
}

pub fn by_output(outputs: &[PathBuf]) -> ByOutput {
    let outputs = outputs.iter().filter_map(|path| path.canonicalize().ok());
    let outputs: Vec<PathBuf> = outputs.flat_map(|path| [pipe::proc_link(&path), path]).collect();
    let all = Stat::read_all();
    let alive = all.iter().filter(|stat| !stat.zombie).map(|stat| stat.process);
    let mut found = ByOutput::default();
    let is_foreign = |process| outputs.iter().any(|path| sees_another(process, path));
    for process in alive.filter(|process| has_job_uid(*process)) {
        if is_shim_of(process, &outputs) && !is_foreign(process) {
            found.shims.push(process);
        } else if prints_to(process, &outputs) && !is_foreign(process) {
            found.writers.push(process);
        }
    }
    found
}

/// Whether `path` names a different file in the mounts of `process`. Workers in containers can have different directories at one path.
fn sees_another(process: Process, path: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let theirs =
        path.strip_prefix("/").ok().and_then(|it| id(&process.proc_dir().join("root").join(it)));
    theirs.zip(id(path)).is_some_and(|(theirs, own)| theirs != own)
}

fn is_shim_of(process: Process, outputs: &[PathBuf]) -> bool {
    let dir = process.proc_dir();
    let mut open = fs::read_dir(dir.join("fd")).into_iter().flatten().flatten();
    process.is_shim() && open.any(|entry| is_link_to(entry.path(), outputs))
}

fn prints_to(process: Process, outputs: &[PathBuf]) -> bool {
    ["fd/1", "fd/2"]
        .into_iter()
        .any(|descriptor| is_link_to(process.proc_dir().join(descriptor), outputs))
}

fn is_link_to(link: PathBuf, targets: &[PathBuf]) -> bool {
    fs::read_link(link).is_ok_and(|path| targets.contains(&path))
}

/// Kills the given shims. Call it before killing their jobs, or the shims would record those kills as the jobs' own results.
pub fn kill_shims(shims: &[Process]) {
    for shim in shims {
        // A shim that survives is killed later, with the job's processes.
        let _ = shim.signal(Signal::KILL);
    }
    let began = Instant::now();
    while shims.iter().any(|shim| shim.is_alive()) && began.elapsed() < KILL_AGAIN_AFTER {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Signals the attempt's processes and waits for them to exit. Returns those still alive after `timeout`.
fn signal_all(proof: Proof<'_>, signal: Signal, timeout: Duration) -> Vec<Process> {
    let began = Instant::now();
    let mut orphans = find(proof);
    while !orphans.is_empty() {
        for orphan in &orphans {
            // A process that cannot be signalled is returned as a survivor.
            let _ = orphan.signal(signal);
        }
        if signal == Signal::KILL {
            // In a frozen v1 cgroup, SIGKILL takes effect only after the thaw.
            let groups = proof.prepared.iter().flat_map(|prepared| &prepared.launch.groups);
            groups.for_each(|group| drop(group.set_frozen(false)));
        }
        while orphans.iter().any(|orphan| orphan.is_alive()) {
            if began.elapsed() > timeout {
                orphans.retain(|orphan| orphan.is_alive());
                return orphans;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        orphans = find(proof);
    }
    orphans
}

/// Returns the processes that provably belong to an attempt, and their descendants.
fn find(proof: Proof<'_>) -> Vec<Process> {
    let all = Stat::read_all();
    let marker = proof.prepared.map(|prepared| {
        let not_before = prepared.prepared_at.to_ticks().saturating_sub(1);
        (format!("{NONCE}={}", prepared.launch.nonce), not_before)
    });
    let is_marked = |process: Process| {
        marker.as_ref().is_some_and(|(marker, not_before)| {
            process.start >= *not_before && process.has_in_environment(marker)
        })
    };
    let groups = proof.prepared.iter().flat_map(|prepared| &prepared.launch.groups);
    let members: Vec<i32> =
        groups.filter(|group| group.kind.can_kill()).flat_map(Group::members).collect();
    let is_ours = |process: Process| {
        let is_known = proof.known.contains(&process) || members.contains(&process.pid);
        has_job_uid(process) && (is_known || is_marked(process))
    };
    choose(&all, std::process::id().cast_signed(), is_ours, Process::is_there)
}

/// Returns the processes that match a predicate, and their descendants. The search skips the agent's own process and does not
/// descend through it, because the agent may itself run inside a job.
fn choose(
    all: &[Stat],
    own: i32,
    is_ours: impl Fn(Process) -> bool,
    exists: impl Fn(Process) -> bool,
) -> Vec<Process> {
    let is_other = |process: &Process| process.pid != own && process.pid > 1;
    let alive = all.iter().filter(|stat| !stat.zombie).map(|stat| stat.process);
    // Evidence read by pid is valid only if the same process still has that pid afterwards.
    let mut found: Vec<Process> =
        alive.filter(is_other).filter(|process| is_ours(*process) && exists(*process)).collect();
    found.extend(descendants(all, &found, |process| is_other(&process) && exists(process)));
    found.retain(is_other);
    found.sort_unstable();
    found.dedup();
    found
}

/// Whether `process` could belong to one of this agent's jobs: it has the agent's uid, or the agent is root.
fn has_job_uid(process: Process) -> bool {
    let is_own = |uid| geteuid().is_root() || uid == geteuid().as_raw();
    fs::metadata(process.proc_dir()).is_ok_and(|directory| is_own(directory.uid()))
}

#[cfg(test)]
mod tests;
