//! Gives each process of a job its stop signal once.
//!
//! Wrappers such as `torchrun`, `timeout` and `uv run` pass the signal on. So the processes are suspended while it is sent, and resume
//! from the top down: a forwarded signal then merges with the pending one.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileTypeExt as _, OpenOptionsExt as _},
    },
    path::PathBuf,
    thread::sleep,
    time::Duration,
};

use rustix::process::Signal;

use super::tree;
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::system::clock::CLOCK_TICK;
use crate::system::process::{self, Process, Stat};
use drigs_core::model::Collect as _;

/// How long a wrapper gets to forward the signal.
const FORWARD_TIME: Duration = Duration::from_millis(200);
const MAX_WRAPPERS: usize = 4;
/// More than the time for which [`send`] waits.
pub const MAX_DURATION: Duration = Duration::from_secs(2);
/// Processes can fork until they are suspended.
const MAX_PASSES: usize = 8;
const MAX_PIPES: usize = 128;

pub struct Delivery<'a> {
    pub signal: Signal,
    /// The pid of the process that adopts the orphans.
    pub reaper: i32,
    pub waits_for_wrappers: bool,
    /// The attempt that gets a [stop marker](AttemptDir::stop_marker).
    pub marks: Option<&'a AttemptDir>,
}

/// Returns the live descendants of `root`, without the sessions and steps, which stop their own commands.
pub fn below(root: i32) -> Vec<Stat> {
    let is_session = |it: &Stat| {
        it.parent == root
            && fs::read(it.process.proc_dir().join("comm")).is_ok_and(|it| it == b"drigs-exec\n")
    };
    let (mut found, mut excluded) = (process::subtree(root), BTreeSet::new());
    found.retain(|it| {
        let is_excluded = excluded.contains(&it.parent) || is_session(it);
        excluded.extend(is_excluded.then_some(it.process.pid));
        !is_excluded && !it.zombie
    });
    found
}

/// Signals the processes that `find` returns. Errors are ignored, because the caller sees which processes survive.
///
/// Returns the output pipes of those that handle the signal. While these stay open, the exit of a reader fails no write.
#[must_use]
pub fn send(delivery: &Delivery<'_>, mut find: impl FnMut() -> Vec<Stat>) -> Vec<File> {
    let Delivery { signal, reaper, .. } = *delivery;
    let (mut all, mut known) = (Vec::new(), BTreeSet::new());
    for _ in 0..MAX_PASSES {
        let count = all.len();
        for it in find().into_iter().filter(|it| known.insert(it.process)) {
            if can_suspend(&it, reaper) {
                let _ = it.process.signal(Signal::STOP);
            }
            all.push(it);
        }
        if all.len() == count {
            break;
        }
    }
    if let Some(marker) = delivery.marks.map(AttemptDir::stop_marker) {
        let _ = fs::remove_file(&marker);
        let _ = create_private(&marker);
        sleep(CLOCK_TICK * 2);
    }
    let targets = all.iter().filter(|it| tree::apptainer_command(it.process).is_none());
    let (mut handlers, mut others): (Vec<Stat>, Vec<Stat>) =
        targets.partition(|it| it.process.listens_to(signal));
    remove_readers(&mut others, &handlers);
    let outputs = handlers.iter().flat_map(|it| [(it.process, 1), (it.process, 2)]);
    let outputs = outputs.filter_map(|it| Some((pipe(it.0, it.1)?, it))).into_map();
    let pipes = outputs.into_values().filter_map(open_pipe).take(MAX_PIPES).collect();
    handlers.iter().chain(&others).for_each(|it| _ = it.process.signal(signal));
    for _ in (0..MAX_WRAPPERS).filter(|_| delivery.waits_for_wrappers) {
        let roots = Vec::from_iter(handlers.iter().map(|it| it.process));
        let wrapped = process::descendants(&all, &roots, |_| true).into_set();
        let topmost = Vec::from_iter(handlers.extract_if(.., |it| !wrapped.contains(&it.process)));
        if handlers.is_empty() {
            break;
        }
        topmost.iter().for_each(|it| _ = it.process.signal(Signal::CONT));
        sleep(FORWARD_TIME);
    }
    // Children go first, because some parents suspend themselves when they find their child suspended.
    all.iter().rev().for_each(|it| _ = it.process.signal(Signal::CONT));
    pipes
}

/// The kernel sends SIGHUP to a process group with a suspended member when it loses its last parent in the same session.
fn can_suspend(stat: &Stat, reaper: i32) -> bool {
    let session = |pid: i32| {
        let status = process::read_kernel_file(format!("/proc/{pid}/status").as_ref()).ok()?;
        status
            .lines()
            .find_map(|it| it.strip_prefix("NSsid:"))?
            .split_whitespace()
            .next()?
            .parse::<i32>()
            .ok()
    };
    session(stat.process.pid).is_some_and(|it| it == stat.group || Some(it) == session(reaper))
}

/// Removes the processes that read the output of `writers`, such as `tee`. They end with their input, and so pass all of it on.
fn remove_readers(candidates: &mut Vec<Stat>, writers: &[Stat]) {
    let outputs = writers.iter().flat_map(|it| [1, 2].map(|number| pipe(it.process, number)));
    let outputs = outputs.flatten().into_set();
    let reads = |it: &mut Stat| pipe(it.process, 0).is_some_and(|it| outputs.contains(&it));
    let readers = Vec::from_iter(candidates.extract_if(.., reads));
    if !readers.is_empty() {
        remove_readers(candidates, &readers);
    }
}

/// The job can replace the descriptor, so its type is checked before it is opened for reading.
fn open_pipe((process, descriptor): (Process, u8)) -> Option<File> {
    let open =
        |path: PathBuf, flags| File::options().read(true).custom_flags(flags).open(path).ok();
    let found = open(process.proc_dir().join(format!("fd/{descriptor}")), libc::O_PATH)?;
    found.metadata().ok().filter(|it| it.file_type().is_fifo())?;
    open(format!("/proc/self/fd/{}", found.as_raw_fd()).into(), libc::O_NONBLOCK)
}

fn pipe(process: Process, descriptor: u8) -> Option<PathBuf> {
    let target = fs::read_link(process.proc_dir().join(format!("fd/{descriptor}"))).ok()?;
    target.to_str()?.starts_with("pipe:").then_some(target)
}
