//! Measures who holds the space of a file system, and who has written to it recently. Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::unistd::User;
use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags, StatxTimestamp, makedev, statx};

use super::{
    gauge::Written,
    places::{self, Mounts},
};
use crate::data::attempt_dir::{DataDir, Launch, TMP_LINK};
use crate::system::process::{Process, read_kernel_file, subtree};
use crate::system::space::{Amount, Resource};
use crate::system::tree::{self, Next};
use crate::system::usage::container_root;
use drigs_core::model::{AttemptId, Sort as _};

/// A running attempt.
pub struct Writer {
    pub launch: Launch,
    processes: Vec<Process>,
}

#[derive(Default)]
pub struct Survey {
    /// What each uid has in each directory.
    held: BTreeMap<(u32, PathBuf), u64>,
    /// The files that an attempt has open, or in its own directories.
    pub own: BTreeMap<AttemptId, Written>,
    /// The other files, by uid.
    pub shared: BTreeMap<u32, Written>,
    /// All files, by uid.
    pub accounts: BTreeMap<u32, Written>,
}

/// A directory with more entries is measured only in part.
const MAX_ENTRIES: usize = 1_000_000;
const MAX_HOLDERS: usize = 3;
const FIELDS: StatxFlags = StatxFlags::BASIC_STATS.union(StatxFlags::BTIME);

/// Returns the uid that owns the files of a job.
pub fn uid_of(launch: &Launch) -> u32 {
    let account = launch.dirs.as_ref().and_then(|it| it.account.as_ref());
    account.map_or_else(|| rustix::process::geteuid().as_raw(), |it| it.uid)
}

pub fn account_name(uid: u32) -> String {
    User::from_uid(uid.into()).ok().flatten().map_or_else(|| format!("uid {uid}"), |it| it.name)
}

impl Writer {
    pub fn all(data: &DataDir) -> Vec<Writer> {
        let read = |entry: fs::DirEntry| {
            let dir = data.attempt(entry.file_name().to_str()?.parse().ok()?);
            let shim =
                dir.claimed().ok()??.0.shim.filter(|it| it.is_alive() && dir.exit().is_none())?;
            let launch = dir.prepared().ok()?.launch;
            let roots =
                launch.container.as_ref().and_then(container_root).into_iter().chain([shim]);
            let processes = roots
                .flat_map(|root| subtree(root.pid).into_iter().map(|it| it.process).chain([root]));
            Some(Writer { processes: processes.collect(), launch })
        };
        fs::read_dir(data.attempts()).into_iter().flatten().flatten().filter_map(read).collect()
    }

    /// Returns the bytes that the attempt has written anywhere. The kernel adds those of an ended process to its parent's.
    pub fn wrote(&self) -> u64 {
        let of_process = |process: &Process| {
            let text = read_kernel_file(&process.proc_dir().join("io")).ok()?;
            // The first has all calls of `write`, and the second also the writes to mapped files.
            let value =
                |name| text.lines().find_map(|it| it.strip_prefix(name)?.parse::<u64>().ok());
            value("wchar: ").max(value("write_bytes: "))
        };
        self.processes.iter().filter_map(of_process).sum()
    }

    /// Returns the regular files that are open for writing, also deleted ones.
    fn open_files(&self) -> impl Iterator<Item = Statx> {
        let links = self
            .processes
            .iter()
            .flat_map(|it| fs::read_dir(it.proc_dir().join("fd")))
            .flatten()
            .flatten();
        // The link's permissions show the descriptor's access mode.
        let writable = links.filter(|it| it.metadata().is_ok_and(|it| it.mode() & 0o200 != 0));
        let files =
            writable.filter_map(|it| statx(CWD, it.path(), AtFlags::STATX_DONT_SYNC, FIELDS).ok());
        files.filter(|it| FileType::from_raw_mode(it.stx_mode.into()).is_file())
    }
}

impl Survey {
    /// Measures the file system of `path`. Files count as written from the Unix time `since` on.
    pub fn take(
        data: &DataDir,
        path: &Path,
        resource: Resource,
        since: Duration,
        writers: &[Writer],
    ) -> Survey {
        let (mut survey, mounts) = (Survey::default(), Mounts::read());
        let Ok(device) = path.metadata().map(|it| it.dev()) else { return survey };
        let (mut open, mut dirs) = (BTreeSet::new(), Vec::new());
        for (dir, attempt) in places::attempts(data) {
            dirs.extend([dir.join(TMP_LINK), dir].map(|it| (it, Some(attempt))));
        }
        for writer @ Writer { launch, .. } in writers {
            for file in writer.open_files() {
                if makedev(file.stx_dev_major, file.stx_dev_minor) == device
                    && open.insert(file.stx_ino)
                {
                    survey.add(Some(launch.attempt), &file, resource, since);
                }
            }
        }
        let root = mounts.local(data.root());
        let is_outside = |dir: &PathBuf| root.as_ref().is_none_or(|it| !dir.starts_with(it));
        let working = writers
            .iter()
            .flat_map(|it| it.launch.preferred_dir.iter().chain([&it.launch.working_dir]));
        dirs.extend(
            places::shared(data, &mounts)
                .into_iter()
                .chain(working.filter_map(|it| mounts.local(Path::new(it))).filter(is_outside))
                .map(|it| (it, None)),
        );
        let mut roots = BTreeSet::new();
        let mut is_new = |dir: &PathBuf| {
            dir.metadata()
                .is_ok_and(|it| it.is_dir() && it.dev() == device && roots.insert(it.ino()))
        };
        let dirs =
            Vec::from_iter(dirs.into_iter().filter_map(|(dir, attempt)| {
                Some((mounts.local(&dir).filter(&mut is_new)?, attempt))
            }));
        for (dir, attempt) in dirs {
            let (mut held, mut entries) = (BTreeMap::<u32, u64>::new(), 0);
            // What was measured before an error still counts.
            let _ = tree::walk(&dir, &mut |parent, name, stat| {
                *held.entry(stat.st_uid).or_default() +=
                    resource.of(Amount::of_file(stat.st_blocks.unsigned_abs()));
                if stat.st_ctime.unsigned_abs() >= since.as_secs()
                    && !open.contains(&stat.st_ino)
                    && let Ok(file) = statx(parent, name, AtFlags::SYMLINK_NOFOLLOW, FIELDS)
                {
                    survey.add(attempt, &file, resource, since);
                }
                entries += 1;
                match () {
                    () if entries >= MAX_ENTRIES => Next::Stop,
                    () if roots.contains(&stat.st_ino) => Next::Skip,
                    () => Next::Enter,
                }
            });
            survey.held.extend(held.into_iter().map(|(uid, amount)| ((uid, dir.clone()), amount)));
        }
        survey
    }

    /// Lets older files count only for the part of `lost` that new files do not explain.
    pub fn limit_changes(&mut self, lost: u64) {
        let rest = lost.saturating_sub(self.accounts.values().map(|it| it.created).sum());
        for written in
            self.own.values_mut().chain(self.shared.values_mut()).chain(self.accounts.values_mut())
        {
            written.changed = written.changed.min(rest);
        }
    }

    /// Describes the largest holdings of at least `least`.
    pub fn holders(&self, resource: Resource, least: u64) -> String {
        let mut all = Vec::from_iter(self.held.iter().filter(|(_, it)| **it >= least));
        all.order_by_key(|(_, amount)| std::cmp::Reverse(**amount));
        let describe = |((uid, dir), amount): (&(u32, PathBuf), &u64)| {
            format!("; {} has {} in {}", account_name(*uid), resource.show(*amount), dir.display())
        };
        all.into_iter().take(MAX_HOLDERS).map(describe).collect()
    }

    fn add(
        &mut self,
        attempt: Option<AttemptId>,
        file: &Statx,
        resource: Resource,
        since: Duration,
    ) {
        let is_recent =
            |at: StatxTimestamp| Duration::new(at.tv_sec.unsigned_abs(), at.tv_nsec) >= since;
        let place = match attempt {
            Some(attempt) => self.own.entry(attempt).or_default(),
            None => self.shared.entry(file.stx_uid).or_default(),
        };
        let size = resource.of(Amount::of_file(file.stx_blocks));
        for written in [place, self.accounts.entry(file.stx_uid).or_default()] {
            // The birth time is zero where the file system has none.
            match (is_recent(file.stx_btime), is_recent(file.stx_ctime)) {
                (true, _) => written.created += size,
                (false, true) => written.changed += size,
                (false, false) => {}
            }
        }
    }
}
