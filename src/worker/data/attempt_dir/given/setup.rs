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

use super::entries::{DELETED, Entry, decode_entries, unix_time};
use crate::data::settings::setup::SETUP_LOCK;
use drigs_core::model::Collect as _;

/// The state until the setup has succeeded.
pub(super) const BEGUN: u8 = 0;
pub(super) const DONE: u8 = 1;
/// The worker has begun to delete what the setup has made.
const REMOVED: u8 = 2;
/// The state that releases up to 0.7.0 wrote after a setup, without entries.
const UNLISTED: u8 = b'\n';
/// The flag of an entry that comes from `--setup`, and not from the build of the environment.
pub(super) const BY_COMMAND: u8 = 8;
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
