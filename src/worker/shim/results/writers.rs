//! Decides whether the task has written an event file in a directory that others can write too.
//!
//! Linux records no file's writer, so this needs one of two proofs. TensorFlow and tensorboardX keep the file open, which `/proc` shows.
//! PyTorch opens it only for each write, but records the time, the machine and its process id in the file's name.
//!
//! The names of tensorboardX have no process id, so tasks that start in the same second can write one file. That belongs to none.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, iter,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use super::search::{Inode, inode, is_event_file};
use crate::system::{
    clock::{CLOCK_TICK, booted_at, wall_clock},
    process::{Process, Stat},
    sys::ticks_per_second,
};

/// Number of processes and of open files that are remembered.
const MAX_REMEMBERED: usize = 10_000;
const MAX_WORKING_DIRS: usize = 16;

pub struct Writers {
    /// The machine's name, if the task's process ids and paths are the machine's. In a container, they need not be.
    host: Option<String>,
    /// For each process, the Unix times of its start and of the first sample after its end.
    lifetimes: BTreeMap<Process, (u64, Option<u64>)>,
    opened: BTreeSet<Inode>,
    /// The files that a process outside the task has had open for writing.
    foreign: BTreeSet<Inode>,
    /// The paths of the files in `opened`, until they are taken.
    pub new_files: Vec<PathBuf>,
    /// The working directories of the task's processes.
    pub dirs: BTreeSet<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Own,
    Foreign,
    /// The task and another program have written the file.
    Mixed,
    Unknown,
}

impl Writers {
    pub fn new(host: Option<String>) -> Writers {
        let (lifetimes, opened, foreign, new_files, dirs) = Default::default();
        Writers { host, lifetimes, opened, foreign, new_files, dirs }
    }

    /// Records the task's `processes`, and what they have open.
    pub fn sample(&mut self, processes: &[Process]) {
        // The two clocks are read one after the other, so the boot is dated a little early.
        let boot =
            Duration::from_millis(booted_at().max(0).unsigned_abs()).saturating_sub(CLOCK_TICK);
        self.record(processes, boot, wall_clock().0 / 1000);
        let worker = fs::read_link("/proc/self/exe").ok();
        for dir in processes.iter().map(|it| it.proc_dir()) {
            // Until a process executes the command, it may still be in the worker's directory.
            let has_started = fs::read_link(dir.join("exe")).ok() != worker;
            if has_started && self.host.is_some() && self.dirs.len() < MAX_WORKING_DIRS {
                self.dirs.extend(fs::read_link(dir.join("cwd")));
            }
            for (path, file) in written_by(&dir) {
                if self.opened.len() < MAX_REMEMBERED && self.opened.insert(file) {
                    self.new_files.extend(self.host.as_ref().map(|_| path));
                }
            }
        }
    }

    /// Records what the user's processes outside the task of `shim` have open. Does nothing for a container, whose processes are not
    /// below the shim.
    pub fn sample_others(&mut self, shim: i32) {
        for pid in drigs_client::proc::pids().filter(|_| self.host.is_some()) {
            let files = written_by(Path::new(&format!("/proc/{pid}")));
            let ancestors = iter::successors(Some(pid), |it| Some(Stat::read(*it)?.parent));
            // The chain of a process that has just exited reaches neither.
            if !files.is_empty()
                && self.foreign.len() < MAX_REMEMBERED
                && ancestors.take(MAX_REMEMBERED).find(|it| [shim, 0].contains(it)) == Some(0)
            {
                self.foreign.extend(files.into_iter().map(|it| it.1));
            }
        }
    }

    pub fn judge(&self, path: &Path, file: Inode) -> Verdict {
        match (self.opened.contains(&file), self.foreign.contains(&file)) {
            (true, true) => Verdict::Mixed,
            (true, false) => Verdict::Own,
            (false, true) => Verdict::Foreign,
            (false, false) => self.judge_name(path),
        }
    }

    pub fn judge_name(&self, path: &Path) -> Verdict {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let stamp = name.strip_prefix("events.out.tfevents.").and_then(|it| it.split_once('.'));
        let Some(((time, rest), host)) = stamp.zip(self.host.as_deref()) else {
            return Verdict::Unknown;
        };
        let Ok(time) = time.parse::<u64>() else { return Verdict::Unknown };
        let Some(rest) = rest.strip_prefix(host) else { return Verdict::Foreign };
        // Before a pid, more text belongs to another host, as in `gpu10`. Without one, it can be a writer's suffix.
        let mut parts = rest.split('.');
        if parts.next() != Some("") && parts.any(|it| it.parse::<u32>().is_ok()) {
            return Verdict::Foreign;
        }
        let pid = rest.strip_prefix('.').and_then(|it| it.split_once('.')?.0.parse().ok());
        let Some(pid) = pid else { return Verdict::Unknown };
        let mut lifetimes =
            self.lifetimes.range(Process { pid, start: 0 }..=Process { pid, start: u64::MAX });
        match lifetimes.any(|(_, (from, to))| (*from..=to.unwrap_or(u64::MAX)).contains(&time)) {
            true => Verdict::Own,
            false => Verdict::Foreign,
        }
    }

    /// `boot` and `now` are Unix times.
    fn record(&mut self, processes: &[Process], boot: Duration, now: u64) {
        for (process, (_, to)) in &mut self.lifetimes {
            *to = if processes.contains(process) { None } else { to.or(Some(now)) };
        }
        for process in processes {
            let start = boot + Duration::from_millis(process.start * 1000 / ticks_per_second());
            self.lifetimes.entry(*process).or_insert((start.as_secs(), None));
        }
        if self.lifetimes.len() > MAX_REMEMBERED {
            self.lifetimes.retain(|_, (_, to)| to.is_none_or(|it| it + 600 > now));
        }
    }
}

/// Returns the event files that the process with this directory in `/proc` has open for writing.
fn written_by(dir: &Path) -> Vec<(PathBuf, Inode)> {
    let written = |entry: fs::DirEntry| {
        let path = fs::read_link(entry.path())
            .ok()
            .filter(|it| it.file_name().is_some_and(is_event_file))?;
        // The link's permissions show how the file is open.
        entry.metadata().ok().filter(|it| it.mode() & 0o200 != 0)?;
        let file = inode(&fs::metadata(entry.path()).ok()?);
        // The descriptor may have been reused meanwhile.
        (fs::read_link(entry.path()).ok()? == path).then_some((path, file))
    };
    fs::read_dir(dir.join("fd")).into_iter().flatten().flatten().filter_map(written).collect()
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        process::{Command, Stdio},
    };

    use super::*;

    /// Trackers took up the files of earlier and parallel runs (tensorflow/tensorboard#544, tensorflow/tensorboard#2942).
    #[test]
    fn a_name_proves_the_writer_only_with_the_machine_and_a_process_of_that_time() {
        let mut writers = Writers::new(Some(String::from("gpu1.lab")));
        let process = |pid| Process { pid, start: 1 };
        // A sample can miss a process.
        for (pids, now) in [(&[8][..], 101), (&[7, 8], 102), (&[7], 110)] {
            let processes = Vec::from_iter(pids.iter().copied().map(process));
            writers.record(&processes, Duration::from_secs(100), now);
        }
        for (name, verdict) in [
            ("100.gpu1.lab.7.0", Verdict::Own),
            ("900.gpu1.lab.7.1.v2", Verdict::Own),
            ("105.gpu1.lab.8.0", Verdict::Own),
            ("111.gpu1.lab.8.0", Verdict::Foreign),
            ("99.gpu1.lab.7.0", Verdict::Foreign),
            ("105.gpu1.lab.77.0", Verdict::Foreign),
            ("105.gpu1.lab2.7.0", Verdict::Foreign),
            ("105.gpu1.lab_eval", Verdict::Unknown),
            ("105.gpu2.lab.7.0", Verdict::Foreign),
            ("105.gpu1.lab", Verdict::Unknown),
            ("105.gpu1.lab.7", Verdict::Unknown),
        ] {
            assert_eq!(
                writers.judge(format!("a/events.out.tfevents.{name}").as_ref(), (1, 1)),
                verdict,
                "{name}"
            );
        }
    }

    #[test]
    fn only_a_file_that_is_open_for_writing_counts() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["written.tfevents", "read.tfevents"].map(|it| dir.path().join(it));
        fs::write(&paths[1], "").unwrap();
        let files = [fs::File::create(&paths[0]).unwrap(), fs::File::open(&paths[1]).unwrap()];
        let mut writers = Writers::new(None);
        writers.sample(&[Process::current().unwrap()]);
        let verdicts =
            [0, 1].map(|at| writers.judge(&paths[at], inode(&files[at].metadata().unwrap())));
        assert_eq!(verdicts, [Verdict::Own, Verdict::Unknown]);
    }

    #[test]
    fn a_working_directory_counts_once_its_process_has_executed_a_command() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("cat");
        command.current_dir(&dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // `spawn` can return before `/proc` shows the new program.
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let started = Process::with_pid(child.id().cast_signed()).unwrap();
        let mut writers = Writers::new(Some(String::from("gpu1")));
        writers.sample(&[Process::current().unwrap(), started]);
        child.kill().and_then(|()| child.wait()).unwrap();
        assert_eq!(Vec::from_iter(writers.dirs), [dir.path().canonicalize().unwrap()]);
    }
}
