//! Reads what an attempt's processes have written and opened. Everything here blocks.

use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf, time::Duration};

use nix::unistd::User;

use crate::data::attempt_dir::{DataDir, Launch};
use crate::system::process::{Process, subtree};
use crate::system::usage::container_root;
use drigs_client::proc;
use drigs_core::model::AttemptId;

/// An attempt that has started, and is not archived yet.
pub struct Job {
    pub launch: Launch,
    pub shim: Process,
    /// The first process of its Docker container.
    pub container: Option<Process>,
    /// A Unix time.
    pub ended_at: Option<Duration>,
}

pub fn account_name(uid: u32) -> String {
    User::from_uid(uid.into()).ok().flatten().map_or_else(|| format!("uid {uid}"), |it| it.name)
}

impl Job {
    pub fn read(data: &DataDir, attempt: AttemptId) -> Option<Job> {
        let dir = data.attempt(attempt);
        let (shim, launch) = (dir.claimed().ok()??.0.shim?, dir.prepared().ok()?.launch);
        let ended_at = dir.exit().map(|it| Duration::from_millis(it.ended_at.0 + 1));
        let container = launch.container.as_ref().filter(|_| ended_at.is_none());
        Some(Job { container: container.and_then(container_root), launch, shim, ended_at })
    }

    pub fn user(&self) -> Option<&str> {
        self.launch.env.get(crate::system::env::JOB_USER).map(String::as_str)
    }

    /// Returns the uid that owns the job's files.
    pub fn uid(&self) -> u32 {
        let account = self.launch.dirs.as_ref().and_then(|it| it.account.as_ref());
        account.map_or_else(|| rustix::process::geteuid().as_raw(), |it| it.uid)
    }

    /// Returns the job's own processes, without its shim and the Docker client.
    pub fn processes(&self) -> Vec<Process> {
        let root = if self.launch.container.is_some() { self.container } else { Some(self.shim) };
        let root = root.filter(|it| self.ended_at.is_none() && it.is_alive());
        let tree = |root: Process| {
            subtree(root.pid).into_iter().map(|it| it.process).chain(self.container)
        };
        root.into_iter().flat_map(tree).collect()
    }

    /// Returns the bytes that the attempt has written anywhere. The kernel adds those of an ended process to its parent's.
    pub fn wrote(&self) -> u64 {
        // The first has all calls of `write`, and the second also the writes to mapped files.
        self.writers()
            .filter_map(|it| proc::io(it.pid))
            .map(|it| it.wchar.max(it.write_bytes))
            .sum()
    }

    /// Returns the links in `/proc` to what is open for writing, also to deleted files.
    pub fn open_files(&self) -> impl Iterator<Item = PathBuf> {
        let dirs = self.writers().flat_map(|it| fs::read_dir(it.proc_dir().join("fd")));
        // The link's permissions show the descriptor's access mode.
        let is_writable = |it: &fs::DirEntry| it.metadata().is_ok_and(|it| it.mode() & 0o200 != 0);
        dirs.flatten().flatten().filter(is_writable).map(|it| it.path())
    }

    /// The shim writes the job's output.
    fn writers(&self) -> impl Iterator<Item = Process> {
        self.processes().into_iter().chain(self.ended_at.is_none().then_some(self.shim))
    }
}
