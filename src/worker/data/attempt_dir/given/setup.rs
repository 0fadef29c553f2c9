//! The record of what an attempt's setup has done in the working directory. Everything here blocks.
//!
//! The setup's process writes it into its [lock file](SETUP_LOCK): a state, and then entries as in the [record](super) of given files.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use super::replay::Replay;
use super::{DELETED, DIRECTORY, Entry, decode_entries, encode_entries, unix_time, walk};
use crate::data::attempt_dir::FILES;
use crate::data::settings::setup::SETUP_LOCK;
use crate::system::clock::time_until_past;
use crate::system::tree::Next;
use drigs_core::model::Collect as _;

/// The state until the setup has succeeded.
const BEGUN: u8 = 0;
const DONE: u8 = 1;
/// The worker has begun to delete what the setup has made.
const REMOVED: u8 = 2;
/// The state that releases up to 0.7.0 wrote after a setup, without entries.
const UNLISTED: u8 = b'\n';
/// The flag of an entry that comes from `--setup`, and not from the build of the environment.
const BY_COMMAND: u8 = 8;
/// A job can enlarge the file.
const MAX_BYTES: u64 = 256 << 20;

#[derive(Clone, Debug, Default)]
pub(super) struct SetupFiles {
    state: Option<u8>,
    /// The Unix time at which an [`UNLISTED`] setup ended, or zero.
    pub unlisted_until: Duration,
    /// The identities of what the setup has made or changed.
    pub identities: BTreeSet<u64>,
    /// The paths of the upload and inputs that the setup changed. The value is true if it deleted the path.
    pub changed: BTreeMap<PathBuf, bool>,
    /// The flags of the other paths that its command has made.
    pub made: BTreeMap<PathBuf, u8>,
}

/// Records which files a setup creates, changes and deletes. It runs in the setup's process, as the job's user.
pub struct Recorder<'a> {
    lock: &'a File,
    dir: &'a Path,
    /// The identity of each path at the last look.
    seen: BTreeMap<PathBuf, u64>,
    changes: Vec<Entry>,
    changed_at: Duration,
}

/// Returns the Unix time at which the setup with this lock file succeeded.
pub fn ended_at(lock: &Path) -> Option<Duration> {
    let (file, mut state) = (File::open(lock).ok()?, [BEGUN]);
    file.read_exact_at(&mut state, 0).ok().filter(|()| state != [BEGUN])?;
    file.metadata().and_then(|it| it.modified()).ok().map(unix_time)
}

impl SetupFiles {
    /// `given` are the entries of the upload and the inputs.
    pub fn read<'a>(dir: &Path, given: impl Iterator<Item = &'a Entry>) -> SetupFiles {
        let (path, mut bytes) = (dir.join(SETUP_LOCK), Vec::new());
        // The state is written last, so it must be read first.
        let ended_at = ended_at(&path);
        let _ = File::open(&path).and_then(|it| it.take(MAX_BYTES).read_to_end(&mut bytes));
        let state = bytes.first().map(|it| ended_at.map_or(BEGUN, |_| *it));
        let unlisted_until = ended_at.filter(|_| state == Some(UNLISTED)).unwrap_or_default();
        let mut found = SetupFiles { state, unlisted_until, ..SetupFiles::default() };
        let entries = ended_at.and_then(|_| decode_entries(bytes.get(1..)?)).unwrap_or_default();
        let given = given.take_while(|_| !entries.is_empty()).map(|it| &it.path).into_set();
        for Entry { flags, identity, path } in entries {
            found.identities.insert(identity);
            if given.contains(&path) {
                found.changed.insert(path, flags & DELETED != 0);
            } else if flags & (BY_COMMAND | DELETED) == BY_COMMAND && state == Some(DONE) {
                found.made.insert(path, flags);
            }
        }
        found
    }

    pub fn is_unfinished(&self) -> bool {
        self.state == Some(BEGUN)
    }

    pub fn has_ended(&self) -> bool {
        self.state.is_some_and(|it| it != BEGUN)
    }

    /// Whether [`made`](Self::made) is complete.
    pub fn is_listed(&self) -> bool {
        self.state == Some(DONE)
    }

    /// Records that the worker is about to delete what the setup has made, so that this is not taken as deleted by the job.
    pub fn begin_removing(&self, dir: &Path) -> io::Result<()> {
        if !self.is_listed() {
            return Ok(());
        }
        let file = File::options().write(true).open(dir.join(SETUP_LOCK))?;
        file.write_all_at(&[REMOVED], 0).and_then(|()| file.sync_data())
    }
}

impl<'a> Recorder<'a> {
    /// `dir` is the attempt's directory. Without room for the record, what the setup writes counts as output files.
    pub fn begin(lock: &'a File, dir: &'a Path) -> Recorder<'a> {
        let _ = lock.set_len(0).and_then(|()| lock.write_all_at(&[BEGUN], 0));
        let (seen, changes, changed_at) = Default::default();
        let mut recorder = Recorder { lock, dir, seen, changes, changed_at };
        recorder.skip();
        recorder
    }

    /// Runs the setup `command`, within the attempt's [`Replay`] if it has one.
    pub fn around<T>(&mut self, command: impl FnOnce() -> T) -> io::Result<T> {
        self.look(0);
        let replay = Replay::begin(self.dir)?;
        let before = replay.as_ref().map(|_| {
            self.skip();
            self.seen.clone()
        });
        let (first, result) = (self.changes.len(), command());
        self.look(BY_COMMAND);
        if let Some((replay, before)) = replay.zip(before) {
            let changed = self.changes[first..].iter().map(|it| &*it.path);
            replay.check(changed.clone().filter(|it| before.contains_key(*it)))?;
            replay.backdate(self.dir, &changed.into_set())?;
            self.look(BY_COMMAND);
            replay.end(self.dir)?;
            self.skip();
        }
        Ok(result)
    }

    /// Records that the setup has succeeded.
    pub fn end(mut self) {
        self.look(0);
        // Otherwise a file that the job changes at once could keep its identity.
        while let Some(left) = time_until_past(self.changed_at) {
            std::thread::sleep(left);
        }
        let listed = self.lock.write_all_at(&encode_entries(&self.changes), 1);
        let _ = listed.or_else(|_| self.lock.set_len(1));
        let _ = self.lock.write_all_at(&[DONE], 0);
    }

    /// Takes the changes since the last look as not the setup's.
    fn skip(&mut self) {
        let count = self.changes.len();
        self.look(0);
        self.changes.truncate(count);
    }

    /// Scans the working directory, and records what changed since the last scan. New entries get `flags`.
    fn look(&mut self, flags: u8) {
        let mut old = std::mem::take(&mut self.seen);
        walk(&self.dir.join(FILES), &BTreeSet::new(), &mut |it| {
            let Some(path) = it.path.filter(|_| !it.is_temporary()) else { return Next::Skip };
            let identity = it.identity(path);
            if old.remove(path) != Some(identity) {
                let flags = flags | if it.kind.is_dir() { DIRECTORY } else { 0 };
                self.changes.push(Entry { flags, identity, path: path.to_owned() });
                self.changed_at = self.changed_at.max(it.changed_at());
            }
            self.seen.insert(path.to_owned(), identity);
            Next::Enter
        });
        self.changes.extend(old.into_keys().map(|path| Entry {
            flags: DELETED,
            identity: 0,
            path,
        }));
    }
}
