//! Measures who holds the space of a file system. Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags, StatxTimestamp, makedev, statx};

use super::{
    job::{Job, account_name},
    owners::{File, FileId, Owners, Writer},
    places::{self, Mounts},
};
use crate::data::attempt_dir::{DataDir, TMP_LINK};
use crate::data::room::CHUNKS;
use crate::system::clock::CLOCK_TICK;
use crate::system::space::{Amount, Resource};
use crate::system::tree::{self, Next};
use drigs_core::model::{AttemptId, Collect as _, Sort as _};

/// Takes the surveys of one resource of one file system.
pub struct Surveyor {
    device: u64,
    resource: Resource,
    owners: Owners,
    /// The Unix time at which the previous survey began.
    since: Duration,
    /// The directories in which attempts were seen to create files.
    found: BTreeMap<PathBuf, AttemptId>,
    /// What each uid had in each directory.
    holdings: BTreeMap<(u32, PathBuf), u64>,
}

/// A directory with more entries is measured only in part.
const MAX_ENTRIES: usize = 1_000_000;
const MAX_FOUND_DIRS: usize = 256;
const MAX_HOLDERS: usize = 3;
const FIELDS: StatxFlags = StatxFlags::BASIC_STATS.union(StatxFlags::BTIME);

impl Surveyor {
    pub fn new(device: u64, resource: Resource) -> Surveyor {
        let (owners, found, holdings) = Default::default();
        Surveyor { device, resource, owners, since: unix_time(), found, holdings }
    }

    /// Leaves the attempts that have finished since the last survey to the archive, which measures each only once.
    pub fn forget_archived(&mut self, data: &DataDir) {
        self.owners.retain(|attempt| {
            let is_archived = !data.attempt(attempt).path().exists();
            if is_archived && data.archive().size_of(attempt).is_zero() {
                data.archive().measure(&data.finished().join(attempt.to_string()));
            }
            !is_archived
        });
    }

    /// Returns each job's total. The free amount has fallen by `lost` since the previous call. A *complete* survey also measures the
    /// directories that no job uses.
    pub fn take(
        &mut self,
        data: &DataDir,
        jobs: &[Job],
        lost: u64,
        is_complete: bool,
    ) -> BTreeMap<AttemptId, u64> {
        let began = unix_time();
        self.forget_archived(data);
        let writer =
            |it: &Job| Writer { uid: it.uid(), own: 0, wrote: it.wrote(), ended_at: it.ended_at };
        let mut writers = jobs.iter().map(|it| (it.launch.attempt, writer(it))).into_map();
        self.found.retain(|_, attempt| writers.contains_key(attempt));
        self.holdings.clear();
        let mut files = self.open_files(jobs);
        let open = files.keys().map(|id| (id.0, *id)).into_map();
        let roots = self.roots(data, jobs, is_complete);
        let finished = data.finished().metadata().ok().filter(|it| it.dev() == self.device);
        let finished = finished.map(|it| it.ino());
        // The agent writes the cache, also if it has the uid of a job.
        let cache = data.root().join(CHUNKS).metadata().ok().map(|it| it.ino());
        for (inode, (dir, attempt)) in &roots {
            if Some(*inode) == finished {
                continue;
            }
            let (mut held, mut entries) = (BTreeMap::<u32, u64>::new(), 0);
            // What was measured before an error still counts.
            let _ = tree::walk(dir, &mut |parent, name, stat| {
                // Links to a cache take no space.
                if attempt.is_none()
                    || stat.st_nlink == 1
                    || FileType::from_raw_mode(stat.st_mode).is_dir()
                {
                    *held.entry(stat.st_uid).or_default() +=
                        self.resource.of(Amount::of_file(stat.st_blocks.unsigned_abs()));
                }
                let is_recent = stat.st_ctime.unsigned_abs() >= self.since.as_secs();
                if attempt.is_some() {
                    open.get(&stat.st_ino).inspect(|id| _ = files.remove(id));
                } else if Some(*inode) != cache
                    && (is_recent || self.owners.knows(stat.st_ino))
                    && let Ok(stat) = statx(parent, name, AtFlags::SYMLINK_NOFOLLOW, FIELDS)
                    && let Some((id, file)) = self.file(&stat)
                {
                    files.entry(id).or_insert(file);
                }
                entries += 1;
                match () {
                    () if entries >= MAX_ENTRIES => Next::Stop,
                    () if roots.contains_key(&stat.st_ino) || Some(stat.st_ino) == finished => {
                        Next::Skip
                    }
                    () => Next::Enter,
                }
            });
            if let Some(writer) = attempt.and_then(|it| writers.get_mut(&it)) {
                writer.own += held.values().sum::<u64>();
            }
            self.holdings
                .extend(held.into_iter().map(|(uid, amount)| ((uid, dir.clone()), amount)));
        }
        if finished.is_some() {
            let sizes = data.archive().sizes().into_iter();
            self.holdings
                .extend(sizes.map(|(uid, it)| ((uid, data.finished()), self.resource.of(it))));
        }
        self.since = began;
        self.owners.update(&writers, &files, lost)
    }

    /// Describes the largest holdings of at least `least`, and the rest of `used` if that is larger than each of them.
    pub fn holders(&self, used: u64, least: u64) -> String {
        let mut all = Vec::from_iter(self.holdings.iter().filter(|(_, it)| **it >= least));
        all.order_by_key(|(_, amount)| std::cmp::Reverse(**amount));
        let describe = |((uid, dir), amount): (&(u32, PathBuf), &u64)| {
            format!(
                "; {} has {} in {}",
                account_name(*uid),
                self.resource.show(*amount),
                dir.display()
            )
        };
        let rest = used.saturating_sub(self.holdings.values().sum());
        let rest = all
            .first()
            .is_some_and(|(_, largest)| rest > **largest)
            .then(|| format!("; {} is in other directories", self.resource.show(rest)));
        all.into_iter().take(MAX_HOLDERS).map(describe).chain(rest).collect()
    }

    fn open_files(&mut self, jobs: &[Job]) -> BTreeMap<FileId, File> {
        let mut files = BTreeMap::new();
        for (job, link) in jobs.iter().flat_map(|job| job.open_files().map(move |it| (job, it))) {
            let stat = statx(CWD, &link, AtFlags::STATX_DONT_SYNC, FIELDS).ok();
            let stat = stat.filter(|it| FileType::from_raw_mode(it.stx_mode.into()).is_file());
            let Some((id, file)) = stat.and_then(|it| self.file(&it)) else { continue };
            files.insert(id, File { opened_by: Some(job.launch.attempt), ..file });
            if file.is_new && self.found.len() < MAX_FOUND_DIRS {
                let dir = link.read_link().ok().and_then(|it| places::around(&it, file.uid));
                self.found.extend(dir.map(|it| (it, job.launch.attempt)));
            }
        }
        files
    }

    /// Returns the directories to measure by inode, each with the attempt whose own it is.
    fn roots(
        &self,
        data: &DataDir,
        jobs: &[Job],
        is_complete: bool,
    ) -> BTreeMap<u64, (PathBuf, Option<AttemptId>)> {
        let (mounts, mut roots) = (Mounts::read(), BTreeMap::new());
        let mut add = |dir: &Path, attempt| {
            let dir = mounts.local(dir)?;
            let stat = dir.metadata().ok().filter(|it| it.is_dir() && it.dev() == self.device)?;
            Some(roots.entry(stat.ino()).or_insert((dir, attempt)).0.clone())
        };
        add(&data.root().join(CHUNKS), None);
        let mut own = BTreeSet::new();
        for (dir, attempt) in places::attempts(data.attempts()) {
            own.extend([dir.join(TMP_LINK), dir].iter().filter_map(|it| add(it, Some(attempt))));
        }
        let mut others = if is_complete { places::shared(data, &mounts) } else { Vec::new() };
        for Job { launch, .. } in jobs {
            let dirs = launch.preferred_dir.iter().chain(launch.env.get("HOME"));
            others.extend(dirs.chain([launch.host_working_dir()]).map(PathBuf::from));
            others.extend([env::temp_dir(), data.root().to_owned()]);
        }
        for dir in others.iter().chain(self.found.keys()).filter_map(|it| mounts.local(it)) {
            if !dir.ancestors().any(|it| own.contains(it)) {
                add(&dir, None);
            }
        }
        roots
    }

    /// Returns a file of this file system if it is known or has changed.
    fn file(&self, stat: &Statx) -> Option<(FileId, File)> {
        let time = |at: StatxTimestamp| Duration::new(at.tv_sec.unsigned_abs(), at.tv_nsec);
        // The birth time is zero where the file system has none.
        let (born_at, changed_at) = (time(stat.stx_btime), time(stat.stx_ctime));
        let size = self.resource.of(Amount::of_file(stat.stx_blocks));
        let is_new = born_at >= self.since;
        let file = File { uid: stat.stx_uid, size, is_new, changed_at, opened_by: None };
        let is_here = makedev(stat.stx_dev_major, stat.stx_dev_minor) == self.device;
        (is_here && (changed_at >= self.since || self.owners.knows(stat.stx_ino)))
            .then_some(((stat.stx_ino, born_at), file))
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(CLOCK_TICK)
}
