//! Records with inotify what scans would miss: how often a node writes each file, and which directories it renames or deletes.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::File,
    io::{self, BufRead as _, BufReader, Write as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd},
        unix::{ffi::OsStrExt as _, fs::FileExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use cap_std::fs::{Metadata, MetadataExt as _};
use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::changes::{Micros, Move, SECOND, hash, micros};
use super::found::{Event, Found, Listed};
use crate::agent::staging::user;
use crate::data::checkpoint_dir::names::series;
use crate::system::{account::Account, sys};
use drigs_client::blob::Dir;

/// Maximum number of moves, counted names and watched directories.
const MAX_ENTRIES: usize = 100_000;
/// How often the thread looks whether the directory has appeared, or the journal was dropped.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// The [problem](Recorded::problem) that no limit of inotify has caused.
pub const MISSED_RENAMING: &str = "it renamed a directory within a moment of creating the parent";
/// The thread must watch a new directory before the job uses it.
const NICE: i32 = -10;

/// Follows one directory on a thread, until it is dropped.
#[derive(Clone)]
pub struct Journal(Arc<Mutex<Recorder>>);

#[derive(Clone, Debug, Default)]
pub struct Recorded {
    pub moves: Vec<Move>,
    writes: BTreeMap<u64, Writes>,
    /// Why events are missing.
    pub problem: Option<String>,
}

/// The writes of the files whose paths differ only in their steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writes {
    pub count: u32,
    /// Whether a file or its directory changed while the worker was not running. That counts as one write, but may have been several.
    pub is_undercounted: bool,
}

struct Recorder {
    root: PathBuf,
    /// Only the paths that match one of these, or lead to one, are followed. Without any, all are.
    patterns: Vec<PathBuf>,
    inotify: Option<Arc<OwnedFd>>,
    directories: BTreeMap<i32, PathBuf>,
    found: Found,
    /// The directories that were listed with a new name, until the event of that renaming arrives.
    renamed: BTreeSet<PathBuf>,
    /// The cookie of the last move, if that may be the first half of a renaming.
    cookie: Option<u32>,
    recorded: Recorded,
    /// Keeps the moves across a restart of the worker.
    log: Option<File>,
    /// Keeps the writes in the same way, with the time until which they are counted.
    counts: Option<File>,
    /// Whether `counts` is outdated.
    has_new_writes: bool,
}

/// Why a directory that may have files is watched only now.
#[derive(Clone, Copy)]
enum Delay {
    /// The attempt is starting, so its files were given to it.
    Start,
    /// The directory has just been created, so its files are new.
    Created,
    /// Likewise, but it was moved here.
    Moved,
    /// The worker has restarted, and had counted the writes until this time.
    Restart(Micros),
}

impl Journal {
    /// Begins to follow `root` as the job's user. `log` is a file of the worker. Blocks.
    pub fn start(
        root: PathBuf,
        patterns: &[String],
        log: &Path,
        account: Option<Account>,
    ) -> Journal {
        let mut options = File::options();
        options.read(true).write(true).create(true);
        let counts = options.open(log.with_extension("counts")).ok();
        let log = options.append(true).open(log).ok();
        let saved = counts.as_ref().and_then(|it| {
            serde_json::Deserializer::from_reader(BufReader::new(it)).into_iter().next()
        });
        let (delay, writes) = match saved {
            None => (Delay::Start, BTreeMap::new()),
            Some(Ok((at, writes))) => (Delay::Restart(at), writes),
            Some(Err(_)) => (Delay::Restart(0), BTreeMap::new()),
        };
        let patterns =
            patterns.iter().map(|it| Path::new(it).iter().filter(|it| *it != ".").collect());
        let mut recorder = Recorder {
            root,
            patterns: patterns.collect(),
            inotify: None,
            directories: BTreeMap::new(),
            found: Found::default(),
            renamed: BTreeSet::new(),
            cookie: None,
            recorded: Recorded { writes, ..Recorded::default() },
            log: None,
            counts,
            has_new_writes: true,
        };
        let lines = log.iter().flat_map(|it| BufReader::new(it).lines().map_while(Result::ok));
        lines
            .filter_map(|it| serde_json::from_str(&it).ok())
            .for_each(|it| recorder.recorded.add(it));
        recorder.log = log;
        let journal = Journal(Arc::new(Mutex::new(recorder)));
        let (weak, (started, wait)) = (Arc::downgrade(&journal.0), std::sync::mpsc::channel());
        let follow = move || -> Option<()> {
            // Only root may do this. On Linux, it affects only this thread.
            let _ = rustix::process::setpriority_process(None, NICE);
            let opened =
                user::switch_thread(account.as_ref()).map_err(io::Error::other).and_then(|()| {
                    Ok(Arc::new(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?))
                });
            if let Ok(inotify) = &opened {
                weak.upgrade()?.lock().begin(inotify.clone(), delay);
            }
            let _ = started.send(opened.as_ref().err().map(ToString::to_string));
            let inotify = opened.ok()?;
            loop {
                let _ = sys::wait_readable(inotify.as_fd(), IDLE_INTERVAL);
                weak.upgrade()?.lock().catch_up();
            }
        };
        let problem = match std::thread::Builder::new().name("journal".into()).spawn(follow) {
            Ok(_) => wait.recv().ok().flatten(),
            Err(error) => Some(error.to_string()),
        };
        if problem.is_some() {
            journal.0.lock().recorded.problem = problem;
        }
        journal
    }

    /// Returns everything that has happened until now. Call it as the job's user.
    pub fn read(&self) -> Recorded {
        let mut recorder = self.0.lock();
        recorder.catch_up_and_save();
        recorder.recorded.clone()
    }
}

impl Recorded {
    pub fn writes(&self, path: &Path) -> Writes {
        self.writes.get(&slot(path)).copied().unwrap_or_default()
    }

    fn count(&mut self, path: &Path) {
        if self.writes.len() < MAX_ENTRIES || self.writes.contains_key(&slot(path)) {
            let it = self.writes.entry(slot(path)).or_default();
            it.count = it.count.saturating_add(1);
        }
    }

    /// Adds a move. One with the time of the last completes that.
    fn add(&mut self, new: Move) {
        self.moves.pop_if(|it| it.at == new.at);
        // A directory is deleted after those in it.
        let is_inside =
            |it: &mut Move| it.to.is_none() && Path::new(&it.from).starts_with(&new.from);
        while new.to.is_none()
            && self.moves.pop_if(|it| is_inside(it) && it.from != new.from).is_some()
        {}
        if self.moves.len() >= MAX_ENTRIES {
            self.moves.drain(..MAX_ENTRIES / 10);
        }
        self.moves.push(new);
    }
}

impl Recorder {
    fn begin(&mut self, inotify: Arc<OwnedFd>, delay: Delay) {
        self.inotify = Some(inotify);
        self.watch(PathBuf::new(), delay);
        self.catch_up_and_save();
    }

    fn catch_up_and_save(&mut self) {
        self.catch_up();
        if std::mem::take(&mut self.has_new_writes)
            && let Some(file) = &self.counts
            && let Ok(json) =
                serde_json::to_vec(&(micros(SystemTime::now()), &self.recorded.writes))
        {
            // The reader ignores the rest of a longer earlier version.
            self.has_new_writes = file.write_all_at(&json, 0).is_err();
        }
    }

    fn count(&mut self, path: &Path) {
        self.recorded.count(path);
        self.has_new_writes = true;
    }

    fn catch_up(&mut self) {
        self.read_batch();
        // The job may create its directory, or delete it and create it again.
        if !self.directories.values().any(|it| it.as_os_str().is_empty()) {
            self.watch(PathBuf::new(), Delay::Created);
            self.read_batch();
        }
    }

    fn read_batch(&mut self) {
        let Some(inotify) = self.inotify.clone() else { return };
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut reader = inotify::Reader::new(inotify.as_fd(), &mut buffer);
        while let Ok(event) = reader.next() {
            let name = OsStr::from_bytes(event.file_name().map_or(&[], |it| it.to_bytes()));
            self.handle(event.wd(), Path::new(name), event.events(), event.cookie());
        }
        self.found.end_batch();
        if !std::mem::take(&mut self.renamed).is_empty() {
            self.recorded.problem.get_or_insert_with(|| MISSED_RENAMING.into());
        }
    }

    fn handle(&mut self, watch: i32, name: &Path, event: ReadFlags, cookie: u32) {
        if event.contains(ReadFlags::QUEUE_OVERFLOW) {
            self.recorded.problem = Some(String::from("too many files changed at once"));
        }
        let Some(parent) = self.directories.get(&watch).cloned() else { return };
        // The parent of any other directory reports its move.
        if event.contains(ReadFlags::MOVE_SELF) && parent.as_os_str().is_empty() {
            return self.directories.clear();
        } else if event.contains(ReadFlags::IGNORED) {
            self.directories.remove(&watch);
            return;
        }
        let (path, now) = (parent.join(name), micros(SystemTime::now()));
        let Some(kind) = kind_of(event) else { return };
        if name.as_os_str().is_empty() || !self.is_followed(&path) {
            return;
        }
        if !event.contains(ReadFlags::ISDIR) {
            if self.found.handle(&path, kind, now) {
                self.count(&path);
            }
        } else if matches!(kind, Event::Created | Event::Replaced | Event::Removed) {
            self.on_directory(path, event, cookie, now);
        }
    }

    fn on_directory(&mut self, path: PathBuf, event: ReadFlags, cookie: u32, now: Micros) {
        self.has_new_writes = true;
        let last = self.recorded.moves.last();
        let new = if event.intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM) {
            self.directories.retain(|_, it| !it.starts_with(&path));
            self.found.remove_dir(&path);
            self.cookie = event.contains(ReadFlags::MOVED_FROM).then_some(cookie);
            let at = last.map_or(now, |it| now.max(it.at + 1));
            Some(Move { at, from: path.into(), to: None, until: at })
        } else {
            let is_renamed =
                event.contains(ReadFlags::MOVED_TO) && self.cookie.take() == Some(cookie);
            self.renamed.remove(&path);
            let new = last
                .filter(|_| is_renamed)
                .map(|it| Move { to: Some(path.clone().into()), ..it.clone() });
            self.watch(
                path,
                if event.contains(ReadFlags::CREATE) { Delay::Created } else { Delay::Moved },
            );
            new
        };
        let Some(new) = new else { return };
        if let (Some(log), Ok(line)) = (&mut self.log, serde_json::to_string(&new)) {
            let _ = log.write_all(format!("{line}\n").as_bytes());
        }
        self.recorded.add(new);
    }

    /// Watches `top` and the directories in it, and counts the writes that it has missed.
    fn watch(&mut self, top: PathBuf, delay: Delay) {
        let (mut pending, now) = (vec![(top, false)], micros(SystemTime::now()));
        while let Some((dir, has_changed)) = pending.pop() {
            let Some(opened) = self.open(&dir) else { continue };
            match self.add_watch(&opened) {
                // The listing of a parent and its events can both show a new directory.
                Ok(watch) if self.directories.get(&watch) == Some(&dir) => continue,
                Ok(watch) => _ = self.directories.insert(watch, dir.clone()),
                Err(Errno::NOSPC | Errno::NOMEM) => {
                    let problem =
                        "there are more directories than fs.inotify.max_user_watches allows";
                    return self.recorded.problem = Some(problem.into());
                }
                Err(_) => continue,
            }
            for entry in opened.entries().into_iter().flatten().flatten() {
                let path = dir.join(entry.file_name());
                let is_new = match delay {
                    _ if !self.is_followed(&path) => continue,
                    Delay::Start => false,
                    Delay::Created | Delay::Moved => true,
                    Delay::Restart(at) => entry.metadata().is_ok_and(|it| {
                        it.ctime() * SECOND.cast_signed() + it.ctime_nsec() / 1000
                            > at.cast_signed()
                    }),
                };
                if entry.file_type().is_ok_and(|it| it.is_dir()) {
                    if matches!(delay, Delay::Created)
                        && entry.metadata().is_ok_and(|it| is_renamed(&it))
                    {
                        self.renamed.insert(path.clone());
                    }
                    pending.push((path, has_changed || is_new));
                    continue;
                }
                if is_new && self.found.len() < MAX_ENTRIES {
                    self.count(&path);
                    let listed = match delay {
                        Delay::Created if entry.metadata().is_ok_and(|it| it.len() == 0) => {
                            Listed::Empty(now)
                        }
                        Delay::Created => Listed::Written,
                        Delay::Start | Delay::Moved | Delay::Restart(_) => Listed::Old,
                    };
                    self.found.add(path.clone(), listed);
                }
                if matches!(delay, Delay::Restart(_)) && (has_changed || is_new) {
                    self.recorded
                        .writes
                        .entry(slot(&path))
                        .and_modify(|it| it.is_undercounted = true);
                }
            }
        }
    }

    /// The job chooses the links in these paths, so they are not passed to inotify.
    fn open(&self, dir: &Path) -> Option<Dir> {
        user::open_dir(&self.root).ok()?.open_dir(Path::new(".").join(dir)).ok()
    }

    /// inotify merges equal events that follow each other, so the opening of a file has to separate two of its writes.
    fn add_watch(&self, dir: &Dir) -> Result<i32, Errno> {
        let inotify = self.inotify.as_ref().filter(|_| self.directories.len() < MAX_ENTRIES);
        let events = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::CLOSE;
        let path = format!("/proc/self/fd/{}", dir.as_raw_fd());
        inotify::add_watch(
            inotify.ok_or(Errno::NOSPC)?,
            path,
            events | WatchFlags::MOVE_SELF | WatchFlags::OPEN,
        )
    }

    fn is_followed(&self, path: &Path) -> bool {
        let agrees = |pattern: &PathBuf| {
            let matches = |(a, b): (&OsStr, &OsStr)| {
                a == b || sys::matches_pattern(a.as_bytes(), b.as_bytes())
            };
            pattern.iter().zip(path).all(matches)
        };
        self.patterns.is_empty() || self.patterns.iter().any(agrees)
    }
}

fn kind_of(event: ReadFlags) -> Option<Event> {
    let kinds = [
        (ReadFlags::CREATE, Event::Created),
        (ReadFlags::OPEN, Event::Opened),
        (ReadFlags::CLOSE_NOWRITE, Event::ClosedAfterReading),
        (ReadFlags::CLOSE_WRITE, Event::ClosedAfterWriting),
        (ReadFlags::MOVED_TO, Event::Replaced),
        (ReadFlags::DELETE | ReadFlags::MOVED_FROM, Event::Removed),
    ];
    kinds.into_iter().find(|it| event.intersects(it.0)).map(|it| it.1)
}

/// Whether a new directory was renamed. That changes only the first of these times, and so does its deletion.
fn is_renamed(dir: &Metadata) -> bool {
    (dir.ctime(), dir.ctime_nsec()) > (dir.mtime(), dir.mtime_nsec()) && dir.nlink() > 0
}

fn slot(path: &Path) -> u64 {
    hash(series(&path.to_string_lossy()).as_bytes())
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        io::Read as _,
        process::{Command, Stdio},
    };

    use super::*;

    /// Files are written in another process. In this one, a concurrent test could fork with them open, which would delay their closing.
    fn job(dir: &Path, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(dir);
        command
    }

    fn run(dir: &Path, script: &str) {
        assert!(job(dir, script).status().unwrap().success());
    }

    #[test]
    fn every_write_and_move_is_recorded_however_quick_and_the_moves_survive_a_restart() {
        let (top, log) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let start =
            || Journal::start(top.path().into(), &[String::from("./out")], log.path(), None);
        let (journal, path) = (start(), |name: &str| top.path().join(name));
        run(top.path(), "mkdir -p out/one; echo x > out/one/shard1.pt");
        // Two writes before a new directory is watched would count as one.
        journal.read();
        let delayed_thread = journal.0.lock();
        run(top.path(), &"echo x > out/one/shard1.pt\n".repeat(19));
        drop(delayed_thread);
        fs::create_dir_all(path("out/tmp/deep"))
            .and_then(|()| fs::create_dir(path("other")))
            .unwrap();
        fs::rename(path("out/tmp"), path("out/step-1")).unwrap();
        ["out/step-1", "other"].iter().for_each(|it| fs::remove_dir_all(path(it)).unwrap());

        let recorded = journal.read();
        assert_eq!(
            (recorded.writes(Path::new("out/one/shard1.pt")).count, &recorded.problem),
            (20, &None)
        );
        let moves =
            Vec::from_iter(recorded.moves.iter().map(|it| (it.from.clone(), it.to.clone())));
        assert_eq!(
            moves,
            [("out/tmp".into(), Some("out/step-1".into())), ("out/step-1".into(), None)]
        );
        assert_eq!(start().read().moves, recorded.moves);
    }

    #[test]
    fn what_the_listing_of_a_new_directory_and_its_events_both_show_is_recorded_once() {
        let (top, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let journal = Journal::start(top.path().into(), &[], &data.path().join("log"), None);
        let path = |name: &str| top.path().join(name);
        let mut recorder = journal.0.lock();
        fs::create_dir(path("out")).unwrap();
        // The job is quicker than the listing that follows this watch.
        recorder.add_watch(&recorder.open(Path::new("out")).unwrap()).unwrap();
        run(&path("out"), "mkdir one tmp; echo x > one/a; echo x > tmp/a");
        std::thread::sleep(crate::system::clock::CLOCK_TICK * 2);
        fs::rename(path("out/tmp"), path("out/two")).unwrap();
        recorder.catch_up();
        drop(recorder);

        let recorded = journal.read();
        let counts = ["out/one/a", "out/two/a"].map(|it| recorded.writes(Path::new(it)).count);
        assert_eq!((counts, recorded.problem, recorded.moves.len()), ([1, 1], None, 1));
    }

    #[test]
    fn a_listed_file_may_be_read_while_it_is_written_and_replaced_later() {
        let (top, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let journal = Journal::start(top.path().into(), &[], &data.path().join("log"), None);
        let delayed_thread = journal.0.lock();
        let script =
            "mkdir out; cd out; echo x > replaced; exec 3> open; echo x >&3; echo; read line
            cat open; echo y > new; mv new replaced";
        let mut job = job(top.path(), script);
        let mut job = job.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        job.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        drop(delayed_thread);
        journal.read();
        job.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        assert!(job.wait().unwrap().success());

        let counts =
            ["out/open", "out/replaced"].map(|it| journal.read().writes(Path::new(it)).count);
        assert_eq!(counts, [1, 2]);
    }

    #[test]
    fn a_renaming_in_a_directory_that_is_not_watched_yet_is_reported() {
        for is_renamed in [false, true] {
            let (top, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let journal = Journal::start(top.path().into(), &[], &data.path().join("log"), None);
            let (delayed_thread, dir) = (journal.0.lock(), top.path().join("out/tmp"));
            fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join("a"), "x")).unwrap();
            if is_renamed {
                std::thread::sleep(crate::system::clock::CLOCK_TICK * 2);
                fs::rename(&dir, dir.with_file_name("step-1")).unwrap();
            }
            drop(delayed_thread);
            assert_eq!(journal.read().problem.as_deref(), is_renamed.then_some(MISSED_RENAMING));
        }
    }

    #[test]
    fn a_restart_keeps_the_counts_and_marks_only_what_changed_meanwhile() {
        let (top, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let start = || Journal::start(top.path().into(), &[], &data.path().join("log"), None);
        let write = |name: &str| run(top.path(), &format!("echo x > {name}"));
        let counts = |journal: &Journal| {
            let all = ["given", "same", "changed"].map(|it| journal.read().writes(Path::new(it)));
            all.map(|it| (it.count, it.is_undercounted))
        };
        write("given");
        let journal = start();
        ["same", "changed", "same"].into_iter().for_each(write);
        assert_eq!(counts(&journal), [(0, false), (2, false), (1, false)]);
        // The thread may hold the journal for a moment longer.
        journal.0.lock().counts = None;
        drop(journal);
        std::thread::sleep(crate::system::clock::CLOCK_TICK * 2);
        write("changed");

        let journal = start();
        assert_eq!(counts(&journal), [(0, false), (2, false), (2, true)]);
        ["same", "changed"].into_iter().for_each(write);
        assert_eq!(counts(&journal), [(0, false), (3, false), (3, true)]);
    }
}
