//! The set of a task's logs besides its results file. Everything here blocks, and runs as the job's user.
//!
//! No file stays open. On NFS, that would keep the job from deleting its directory.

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

use super::{
    places::Places,
    search::{self, Inode, Search, inode},
    writers::{Verdict, Writers},
};
use crate::data::curves::{
    history::{History, Mark, Marks},
    log::{Kind, Log, Reading, Writer},
    summary::{Summary, summarize},
};
use crate::system::sys::error_text;
use drigs_core::model::{Collect as _, Sort as _};

const MAX_LOGS: usize = 2000;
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
    has_too_many: bool,
    has_changed: bool,
}

struct Entry {
    /// Its [name](Places::name_of) when it was found.
    name: PathBuf,
    inode: Inode,
    log: Log,
    /// The version that was last read to its end.
    read: Option<Version>,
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
            has_too_many: false,
            has_changed: false,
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
            let Ok((file, metadata)) = open(&self.places, &path) else { continue };
            marks.extend(Mark::at_end(&file).ok().map(|it| (self.key_of(&path), it)));
            match is_restored(&path) {
                true => own.push((path, kind, inode(&metadata))),
                false => _ = self.stale.insert(path, version(&metadata)),
            }
        }
        self.history.add(marks.clone());
        own.into_iter().for_each(|(path, kind, inode)| self.add(path, kind, inode));
        marks
    }

    /// Looks for new logs.
    pub fn discover(&mut self, deadline: Instant) {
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
    }

    /// Reads what is new in the logs. Returns whether it finished before the deadline.
    pub fn read(
        &mut self,
        mask: &dyn Fn(String) -> String,
        writer: Writer,
        deadline: Instant,
    ) -> bool {
        self.adopt();
        let budget = self.entries.values().map(|it| it.log.budget()).sum();
        let mut reading = Reading { mask, writer, deadline, budget, has_document: false };
        let mut all = Vec::from_iter(
            self.entries
                .iter_mut()
                .map(|(path, it)| (path.metadata().ok().map(|it| version(&it)), path, it)),
        );
        // The newest document replaces the others.
        all.order_by_key(|(now, _, entry)| Reverse(now.or(entry.read).map(|it| (it.2, it.3))));
        let mut is_complete = true;
        for (now, path, entry) in all {
            if reading.has_document && entry.log.is_document() && entry.log.rows() > 0 {
                self.has_changed = true;
                entry.log.clear();
            }
            // A deleted log keeps its values.
            if now.is_some() && (now != entry.read || writer != Writer::Running) {
                self.has_changed = true;
                let result =
                    open(&self.places, path).and_then(|it| entry.log.read(&it.0, &mut reading));
                is_complete &= !matches!(result, Ok(false));
                entry.read = now.filter(|_| matches!(result, Ok(true)));
                let error = result.err().filter(|it| it.kind() != io::ErrorKind::NotFound);
                entry.error = error.map(|it| format!("cannot be read: {}", error_text(&it)));
            }
            reading.has_document |= entry.log.is_document() && entry.log.rows() > 0;
        }
        is_complete
    }

    /// Returns the task's values and curves, if they may have changed since the last call.
    pub fn take_summary(&mut self, mask: &dyn Fn(String) -> String) -> Option<Summary> {
        std::mem::take(&mut self.has_changed).then(|| {
            let names =
                Vec::from_iter(self.entries.values().map(|it| mask(it.name.display().to_string())));
            let logs =
                names.iter().zip(self.entries.values()).map(|(name, it)| (name.as_ref(), &it.log));
            summarize(&Vec::from_iter(logs), self.places.continues)
        })
    }

    /// Returns why a log cannot be read.
    pub fn problem(&self) -> Option<String> {
        let too_many =
            self.has_too_many.then(|| format!("only the first {MAX_LOGS} logs are read"));
        too_many.or(self.entries.values().find_map(|it| {
            Some(format!("`{}` {}", it.name.display(), it.error.as_deref().or(it.log.problem())?))
        }))
    }

    /// Returns why a task that has no values may have been expected to have some.
    pub fn absence(&self, writer: Writer) -> Option<String> {
        let since = self.places.command_start().filter(|_| self.places.is_first_node)?;
        let is_unknown = |(path, inode): &(&PathBuf, &Inode)| {
            self.writers.judge(path, **inode) == Verdict::Unknown
                && path.metadata().is_ok_and(|it| time(&it) >= since)
        };
        if writer != Writer::Running
            && self.entries.is_empty()
            && let Some((path, _)) = self.undecided.iter().find(is_unknown)
        {
            return Some(format!(
                "`{}` was not read, because the worker did not see which process wrote it; if this task did, name the file with --results, or submit with --project",
                self.places.name_of(path).display()
            ));
        }
        let problem = match (&self.places.base, self.entries.is_empty()) {
            _ if !self.entries.is_empty() => "has no values",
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

    /// Adds the event files whose writer has turned out to be the task.
    fn adopt(&mut self) {
        for path in std::mem::take(&mut self.writers.new_files) {
            if self.places.named.is_none() && !self.places.is_private(&path) {
                self.undecided.extend(path.metadata().ok().map(|it| (path, inode(&it))));
            }
        }
        for (path, file) in std::mem::take(&mut self.undecided) {
            match self.writers.judge(&path, file) {
                Verdict::Own => self.add(path, Kind::Events, file),
                Verdict::Foreign | Verdict::Unknown => _ = self.undecided.insert(path, file),
            }
        }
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
            let log = Log::new(kind, self.history.of(&self.key_of(&path)));
            let name = self.places.name_of(&path);
            self.entries.insert(path, Entry { name, inode: file, log, read: None, error: None });
        }
    }

    /// Returns the files that `--results` matches, and remembers the directories.
    fn named_files(&mut self) -> Vec<PathBuf> {
        let matches = self.places.pattern().map(|(dir, pattern)| search::expand(dir, pattern));
        let (dirs, files): (Vec<_>, _) = matches.into_iter().flatten().partition(|it| it.is_dir());
        self.named_dirs = dirs.iter().filter_map(|it| it.canonicalize().ok()).collect();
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

/// Opens a regular file. A link that a container has made must not lead to a file of the machine.
fn open(places: &Places, path: &Path) -> io::Result<(File, Metadata)> {
    let handle = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(path)?;
    let (link, metadata) = (format!("/proc/self/fd/{}", handle.as_raw_fd()), handle.metadata()?);
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if places.is_contained
        && !fs::read_link(&link).is_ok_and(|real| places.dirs().any(|it| real.starts_with(it)))
    {
        return Err(io::Error::other("it lies outside the container's working directory"));
    }
    Ok((File::open(link)?, metadata))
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
