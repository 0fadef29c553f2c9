//! Writes the [record of a setup](super::setup). Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use super::entries::{DELETED, DIRECTORY, Entry, encode_entries, walk};
use super::replay::Replay;
use super::setup::{BEGUN, BY_COMMAND, DONE};
use crate::data::attempt_dir::FILES;
use crate::system::clock::time_until_past;
use crate::system::tree::Next;
use drigs_core::model::Collect as _;

/// Records which files a setup creates, changes and deletes. It runs in the setup's process, as the job's user.
pub struct Recorder<'a> {
    lock: &'a File,
    dir: &'a Path,
    /// The identity of each path at the last look.
    seen: BTreeMap<PathBuf, u64>,
    changes: Vec<Entry>,
    changed_at: Duration,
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
