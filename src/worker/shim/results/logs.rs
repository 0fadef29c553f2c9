//! The set of a task's logs besides its results file. Everything here blocks, and runs as the job's user.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::fs::fstatfs;

use super::{
    places::Places,
    search::{self, Inode, Search, inode},
    writers::{Verdict, Writers},
};
use crate::data::curves::{
    history::{History, Mark, Marks, given_name, mark_likely_logs},
    log::{Kind, Log, Reading, Writer},
    section::Budget,
    summary::{Summary, summarize},
};
use crate::system::{file_system::is_on_network, sys::error_text};
use drigs_core::model::{Collect as _, Sort as _};

const MAX_LOGS: usize = 2000;
/// Maximum number of logs that [stay open](Entry::file).
const MAX_OPEN: usize = 500;
/// How far a file server's clock may be behind.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// A file's inode, size and modification time.
type Version = (u64, u64, i64, i64);

pub struct Logs {
    places: Places,
    history: History,
    search: Search,
    pub writers: Writers,
    entries: BTreeMap<PathBuf, Entry>,
    /// New event files in shared directories, whose writer is not known to be the task.
    undecided: BTreeMap<PathBuf, Inode>,
    /// The files that `--results` matched before the command started, and that have not changed.
    stale: BTreeMap<PathBuf, Version>,
    /// The directories that `--results` matches.
    named_dirs: Vec<PathBuf>,
    /// The name of an event file that another program has written too.
    mixed: Option<PathBuf>,
    has_too_many: bool,
    has_changed: bool,
    /// See [`Budget::key`].
    pub key: Option<String>,
}

struct Entry {
    /// Its [name](Places::name_of) when it was found.
    name: PathBuf,
    inode: Inode,
    log: Log,
    /// Whether the file counts even if its events are older than the command.
    may_be_old: bool,
    /// Lets the last values be read after the job has deleted the log. On NFS, an open file would keep it from deleting the directory.
    file: Option<File>,
    /// The version that was last read to its end.
    read: Option<Version>,
    /// Whether it was read to its end after its deletion.
    is_finished: bool,
    error: Option<String>,
}

impl Logs {
    pub fn new(places: Places, history: History) -> Logs {
        let since = places.started_at.saturating_sub(CLOCK_SKEW).as_secs();
        let host = (!places.is_contained).then(crate::system::machine::host_name);
        Logs {
            search: Search::new(since.cast_signed(), !places.is_contained),
            writers: Writers::new(host),
            places,
            history,
            entries: BTreeMap::new(),
            undecided: BTreeMap::new(),
            stale: BTreeMap::new(),
            named_dirs: Vec::new(),
            mixed: None,
            has_too_many: false,
            has_changed: false,
            key: None,
        }
    }

    /// Looks at the logs that exist before the command starts, and returns their ends. `restored` has the paths in the working
    /// directory that an earlier attempt of this task has left.
    pub fn begin(&mut self, restored: &BTreeSet<PathBuf>, deadline: Instant) -> Marks {
        let mut found = Vec::from_iter(self.named_files().into_iter().map(|it| (it, Kind::Named)));
        if self.places.continues {
            let mut roots = self.roots();
            roots.retain(|it| self.places.is_private(it));
            Search::new(0, false).pass(&roots, deadline, &mut |it| found.push((it, Kind::Events)));
        }
        let is_restored = |path: &Path| self.places.is_restored(path, restored);
        found.retain(|(path, kind)| *kind == Kind::Named || is_restored(path));
        let (mut marks, mut own) = (Marks::new(), Vec::new());
        for (path, kind) in found {
            let Ok(file) = open(&self.places, &path) else { continue };
            let Ok(metadata) = file.metadata() else { continue };
            let name = if is_restored(&path) {
                self.key_of(&path)
            } else {
                given_name(&self.key_of(&path))
            };
            marks.extend(Mark::at_end(&file).ok().map(|it| (name, it)));
            match is_restored(&path) {
                true => own.push((path, kind, inode(&metadata))),
                false => _ = self.stale.insert(path, version(&metadata)),
            }
        }
        if let Some(base) = &self.places.base {
            marks.extend(mark_likely_logs(restored.iter().map(PathBuf::as_path), &|it| {
                open(&self.places, &base.join(it))
            }));
        }
        self.history.add(marks.clone());
        own.into_iter().for_each(|(path, kind, inode)| self.add(path, kind, inode));
        self.entries.values_mut().for_each(|it| it.may_be_old = true);
        marks
    }

    /// Finds the logs of an attempt whose command has started long ago, or has ended. Without a proof of their writers, event files
    /// count only in private directories.
    pub fn recover(&mut self, restored: &BTreeSet<PathBuf>, deadline: Instant) {
        let Some(since) = self.places.command_start() else { return };
        let mut found = Vec::from_iter(self.named_files().into_iter().map(|it| (it, Kind::Named)));
        let mut roots = self.roots();
        roots.retain(|it| self.places.is_private(it) || self.places.named.is_some());
        Search::new(0, false).pass(&roots, deadline, &mut |it| found.push((it, Kind::Events)));
        for (path, kind) in found {
            let Ok(metadata) = path.metadata() else { continue };
            let is_restored = self.places.is_restored(&path, restored);
            if is_restored || time(&metadata) >= since {
                self.add(path.clone(), kind, inode(&metadata));
                self.entries.entry(path).and_modify(|it| it.may_be_old |= is_restored);
            } else if kind == Kind::Named {
                self.stale.insert(path, version(&metadata));
            }
        }
    }

    /// Returns the names of the logs that have been found.
    pub fn names(&self) -> impl Iterator<Item = &Path> {
        self.entries.values().map(|it| it.name.as_path())
    }

    /// Looks for new logs of the task of `shim`.
    pub fn discover(&mut self, shim: i32, deadline: Instant) {
        let Some(since) = self.places.command_start() else { return };
        for path in self.named_files() {
            let Ok(metadata) = path.metadata() else { continue };
            if self.stale.get(&path) != Some(&version(&metadata)) {
                self.stale.remove(&path);
                self.add(path, Kind::Named, inode(&metadata));
            }
        }
        let (roots, mut found) = (self.roots(), Vec::new());
        self.search.pass(&roots, deadline, &mut |path| {
            let metadata = path.metadata().ok().filter(|it| time(it) + CLOCK_SKEW >= since);
            found.extend(metadata.filter(|_| found.len() < 10 * MAX_LOGS).map(|it| (path, it)));
        });
        for (path, metadata) in found {
            let path = self.places.resolve(path);
            if self.places.is_private(&path) {
                if time(&metadata) >= since {
                    self.add(path, Kind::Events, inode(&metadata));
                }
            } else if self.writers.judge(&path, inode(&metadata)) == Verdict::Own {
                self.add(path, Kind::Events, inode(&metadata));
            } else if self.undecided.len() < MAX_LOGS {
                self.undecided.insert(path, inode(&metadata));
            }
        }
        let lacks_proof = |path: &PathBuf| {
            !self.places.is_private(path) && self.writers.judge_name(path) == Verdict::Unknown
        };
        let found = self.entries.iter().filter(|(_, it)| !it.may_be_old).map(|it| it.0);
        if found.chain(self.undecided.keys()).any(lacks_proof) {
            self.writers.sample_others(shim);
        }
    }

    /// Reads what is new in the logs. Returns whether it finished before the deadline.
    pub fn read(
        &mut self,
        mask: &dyn Fn(String) -> String,
        writer: Writer,
        deadline: Instant,
    ) -> bool {
        self.adopt();
        let budget = Budget {
            items: self.entries.values().map(|it| it.log.items()).sum(),
            key: self.key.as_deref(),
        };
        let mut reading = Reading { mask, writer, deadline, budget, has_document: false };
        let mut open_files = self.entries.values().filter(|it| it.file.is_some()).count();
        let mut all = Vec::from_iter(self.entries.iter_mut().map(|(path, it)| {
            (path.metadata().ok().or_else(|| it.file.as_ref()?.metadata().ok()), path, it)
        }));
        // The newest document replaces the others.
        all.order_by_key(|(now, _, entry)| {
            Reverse(now.as_ref().map(version).or(entry.read).map(|it| (it.2, it.3)))
        });
        let mut is_complete = true;
        for (now, path, entry) in all {
            if reading.has_document && entry.log.is_document() && entry.log.rows() > 0 {
                self.has_changed = true;
                entry.log.clear();
            }
            match now {
                Some(now)
                    if entry.read == Some(version(&now))
                        && now.nlink() > 0
                        && writer == Writer::Running => {}
                Some(now) => {
                    self.has_changed = true;
                    open_files -= usize::from(entry.file.is_some());
                    is_complete &= entry.update(open(&self.places, path), &now, &mut reading);
                    entry.file.take_if(|_| open_files == MAX_OPEN);
                    open_files += usize::from(entry.file.is_some());
                }
                // A deleted log keeps its values.
                None if entry.is_finished || entry.log.is_document() => {}
                None => {
                    entry.read = None;
                    entry.error = Some(String::from(
                        "was deleted or moved, so its last values may be missing",
                    ));
                }
            }
            reading.has_document |= entry.log.is_document() && entry.log.rows() > 0;
        }
        is_complete
    }

    /// Returns the task's values and curves, if they may have changed since the last call.
    pub fn take_summary(&mut self, mask: &dyn Fn(String) -> String) -> Option<Summary> {
        std::mem::take(&mut self.has_changed).then(|| {
            let counted = self.counted();
            // Documents replace each other, so those of all attempts share the name of their pattern.
            let has_others = counted.iter().any(|it| !it.log.is_document() && it.log.offset() > 0);
            let name_of = |it: &&Entry| match &self.places.named {
                Some(pattern) if it.log.is_document() && !has_others => pattern.clone(),
                _ => it.name.display().to_string(),
            };
            let names = Vec::from_iter(counted.iter().map(name_of).map(mask));
            let logs = names.iter().zip(counted).map(|(name, it)| (name.as_str(), &it.log));
            summarize(&Vec::from_iter(logs), self.places.start)
        })
    }

    /// Returns why a log cannot be read.
    pub fn problem(&self) -> Option<String> {
        let too_many =
            self.has_too_many.then(|| format!("only the first {MAX_LOGS} logs are read"));
        let mixed = self.mixed.as_ref().map(|it| {
            format!("`{}` is not read, because another program writes it too; give each task its own directory, or submit with --project", it.display())
        });
        too_many.or(mixed).or(self.counted().into_iter().find_map(|it| {
            Some(format!("`{}` {}", it.name.display(), it.error.as_deref().or(it.log.problem())?))
        }))
    }

    /// Returns a warning about a new event file whose writer is not known.
    pub fn unattributed(&self) -> Option<String> {
        let since = self.places.command_start()?;
        let (path, _) = self.undecided.iter().find(|(path, inode)| {
            self.writers.judge(path, **inode) == Verdict::Unknown
                && path.metadata().is_ok_and(|it| time(&it) >= since)
        })?;
        Some(format!(
            "`{}` was not read, because the worker did not see which process wrote it; if this task did, name the file with --results, or submit with --project",
            self.places.name_of(path).display()
        ))
    }

    /// Explains why the log that `--results` names has given no number.
    pub fn absence(&self, writer: Writer) -> Option<String> {
        self.places.command_start().filter(|_| self.places.is_first_node)?;
        let problem = match (&self.places.base, self.entries.is_empty()) {
            _ if !self.entries.is_empty() && self.places.patterns.is_some() => {
                "has no number that --results-pattern finds"
            }
            _ if !self.entries.is_empty() => "has no numbers",
            (None, _) => {
                "is in a directory that exists only inside the container; mount it with --volume"
            }
            _ if !self.stale.is_empty() => "has not changed since the task started",
            _ if !self.named_dirs.is_empty() => "has no event files of this task",
            _ => "does not exist",
        };
        let suffix =
            if writer == Writer::Running && self.places.base.is_some() { " so far" } else { "" };
        Some(format!("`{}` (--results) {problem}{suffix}", self.places.named.as_ref()?))
    }

    /// Returns the logs without the event files that the task has only copied or downloaded.
    fn counted(&self) -> Vec<&Entry> {
        // TensorFlow dates its first event in whole seconds.
        let since = self.places.command_start().unwrap_or_default().as_secs() as f64;
        let is_old = |it: &Entry| !it.may_be_old && it.log.began_at().is_some_and(|at| at < since);
        let mut all = Vec::from_iter(self.entries.values().filter(|it| !is_old(it)));
        // Of the copies of one file, the longest counts.
        all.order_by_key(|it| (Reverse(it.log.offset()), !it.may_be_old));
        let mut seen = BTreeSet::new();
        all.retain(|it| {
            it.log.began_at().is_none_or(|at| seen.insert((it.name.file_name(), at.to_bits())))
        });
        all.order_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// Adds the event files whose writer has turned out to be the task, and removes those that have another writer too.
    fn adopt(&mut self) {
        for path in std::mem::take(&mut self.writers.new_files) {
            let path = self.places.resolve(path);
            if self.places.named.is_none() && !self.places.is_private(&path) {
                self.undecided.extend(path.metadata().ok().map(|it| (path, inode(&it))));
            }
        }
        for (path, file) in std::mem::take(&mut self.undecided) {
            match self.writers.judge(&path, file) {
                Verdict::Own => self.add(path, Kind::Events, file),
                Verdict::Mixed => self.mixed = Some(self.places.name_of(&path)),
                Verdict::Foreign | Verdict::Unknown => _ = self.undecided.insert(path, file),
            }
        }
        self.entries.retain(|path, it| {
            let is_mixed = !it.may_be_old && self.writers.judge(path, it.inode) == Verdict::Mixed;
            if is_mixed {
                (self.mixed, self.has_changed) = (Some(it.name.clone()), true);
            }
            !is_mixed
        });
    }

    fn add(&mut self, path: PathBuf, kind: Kind, file: Inode) {
        if self.entries.contains_key(&path) {
            return;
        }
        let mut known = self.entries.iter();
        let same =
            known.find(|(other, it)| it.inode == file && other.file_name() == path.file_name());
        if let Some(other) = same.map(|it| it.0.clone()) {
            // The job has moved the file, or it has two paths.
            if !other.exists()
                && let Some(entry) = self.entries.remove(&other)
            {
                self.entries.insert(path, entry);
            }
            return;
        }
        // A trainer deletes its old checkpoints, whose states are no longer used.
        self.entries.retain(|path, it| !it.log.is_document() || it.log.rows() > 0 || path.exists());
        self.has_too_many |= self.entries.len() == MAX_LOGS;
        if self.entries.len() < MAX_LOGS {
            let log = Log::new(kind, self.history.of(&self.key_of(&path)))
                .with_patterns(self.places.patterns.clone());
            let name = self.places.name_of(&path);
            let (may_be_old, inode) = (kind == Kind::Named, file);
            let (file, read, is_finished, error) = Default::default();
            self.entries.insert(
                path,
                Entry { name, inode, log, may_be_old, file, read, is_finished, error },
            );
        }
    }

    /// Returns the files that `--results` matches, and remembers the directories.
    fn named_files(&mut self) -> Vec<PathBuf> {
        let matches = self.places.pattern().map(|(dir, pattern)| search::expand(dir, pattern));
        let matches = matches.into_iter().flatten().map(|it| self.places.resolve(it));
        let (dirs, files): (Vec<_>, _) = matches.partition(|it| it.is_dir());
        let dirs = dirs.into_iter().map(|it| it.canonicalize().unwrap_or(it));
        self.named_dirs = dirs.map(|it| self.places.resolve(it)).collect();
        files
    }

    /// Returns the directories in which to look for event files.
    fn roots(&self) -> Vec<PathBuf> {
        match self.places.named {
            Some(_) => self.named_dirs.clone(),
            None => self
                .places
                .dirs()
                .chain(&self.writers.dirs)
                .cloned()
                .into_set()
                .into_iter()
                .collect(),
        }
    }

    fn key_of(&self, path: &Path) -> String {
        self.places.name_of(path).to_string_lossy().into_owned()
    }
}

impl Entry {
    /// Reads the file that is at the log's path, or else the one that was. Returns whether it finished before the deadline.
    fn update(
        &mut self,
        opened: io::Result<File>,
        now: &Metadata,
        reading: &mut Reading<'_>,
    ) -> bool {
        let file = match (opened, self.file.take()) {
            (Err(error), Some(file)) if error.kind() == io::ErrorKind::NotFound => Ok(file),
            (opened, _) => opened,
        };
        let result = file.and_then(|file| {
            let is_complete = self.log.read(&file, reading)?;
            self.is_finished = is_complete && now.nlink() == 0;
            let is_local = fstatfs(&file).is_ok_and(|it| !is_on_network(&it));
            self.file = (is_local && !self.is_finished && !self.log.is_document()).then_some(file);
            Ok(is_complete)
        });
        self.read = matches!(result, Ok(true)).then(|| version(now));
        let error = result.as_ref().err().filter(|it| it.kind() != io::ErrorKind::NotFound);
        self.error = error.map(|it| format!("cannot be read: {}", error_text(it)));
        result.unwrap_or(true)
    }
}

/// Opens a regular file. A link that a container has made must not lead to a file of the machine.
fn open(places: &Places, path: &Path) -> io::Result<File> {
    let handle = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(path)?;
    let (link, metadata) = (format!("/proc/self/fd/{}", handle.as_raw_fd()), handle.metadata()?);
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if places.is_contained && !fs::read_link(&link).is_ok_and(|real| places.contains(&real)) {
        return Err(io::Error::other("it lies outside the container's working directory"));
    }
    File::open(link)
}

fn version(metadata: &Metadata) -> Version {
    (metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec())
}

/// Returns the Unix time of a file's last write. A file that was only moved, or whose modification time was set ahead, is older.
fn time(metadata: &Metadata) -> Duration {
    let (seconds, nanos) =
        (metadata.mtime(), metadata.mtime_nsec()).min((metadata.ctime(), metadata.ctime_nsec()));
    Duration::new(seconds.max(0).unsigned_abs(), nanos as u32)
}
