//! The record of the files with which an attempt began. Everything here blocks.
//!
//! A *given* file came with the job's upload, inputs or datasets, or its setup made it. A *restored* file was left by an earlier
//! attempt. In doubt, such as with a damaged record, a file is neither.

mod entries;
pub mod loan;
pub mod recorder;
pub mod replay;
pub mod setup;

use std::{
    collections::{BTreeSet, HashMap},
    ffi::OsString,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use self::entries::{
    DELETED, DIRECTORY, Entry, RESTORED, decode_entries, encode_entries, file_identity, identity,
};
pub use self::entries::{Found, set_times, walk};
use self::setup::SetupFiles;
use super::{AttemptDir, files::FILES};
use crate::data::checkpoint_dir::listing::{Listing, Version};
use crate::system::files::create_private;
use crate::system::tree::Next;
use drigs_client::blob::Dir;
use drigs_core::model::Collect as _;

/// Name of the record. It is changed only in place, because that needs no space and keeps the age of the attempt's directory.
const RECORD: &str = "given-files";
/// Name of the record of a [`loan`], and the size of its token and root.
const LOAN: &str = "loan";
const LOAN_HEADER_BYTES: usize = 48;
/// Held from reading a finished attempt's record until it is written again.
pub(super) static REWRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

#[derive(Clone, Debug, Default)]
pub struct GivenFiles {
    /// Whether the worker has deleted the unchanged files. What the job had deleted is then marked as [`DELETED`].
    is_stripped: bool,
    /// The Unix time of the last change to a file of the upload or the inputs.
    pub given_at: Duration,
    setup: SetupFiles,
    /// Parents come first.
    entries: Vec<Entry>,
    /// Whether each [identity](Found::identity) is that of a restored file.
    identities: HashMap<u64, bool>,
    pub restored: BTreeSet<PathBuf>,
    /// The paths that are on [`loan`], with their modification times in Unix nanoseconds. They count as present and unchanged.
    lent: HashMap<PathBuf, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Given,
    Restored,
    /// The attempt's command has written it.
    Command,
}

/// Records the working directory of the attempt's directory `dir` as given. Returns [`GivenFiles::given_at`]. Until the clock of the
/// file system is past that time, a write could go unnoticed.
pub fn record(dir: &Path) -> io::Result<Duration> {
    let mut given = GivenFiles::default();
    given.add_new(dir, &|_| 0);
    if !given.entries.is_empty() {
        create_private(&dir.join(RECORD))?.write_all(&given.encode())?;
    }
    Ok(given.given_at)
}

/// Records what has changed since [`record`] as restored, except that the `foreign` paths count as given. Returns the Unix time of the
/// last such change.
pub fn record_restored(dir: &Path, foreign: &BTreeSet<PathBuf>) -> io::Result<Duration> {
    let mut given = GivenFiles::read(&AttemptDir::at(dir.to_owned()));
    let given_at = given.given_at;
    given.add_new(dir, &|path| if foreign.contains(path) { 0 } else { RESTORED });
    let restored_at = std::mem::replace(&mut given.given_at, given_at);
    let _ = fs::remove_file(dir.join(RECORD));
    create_private(&dir.join(RECORD))?.write_all(&given.encode()).map(|()| restored_at)
}

impl GivenFiles {
    pub fn read(dir: &AttemptDir) -> GivenFiles {
        // The end of a loan writes the two records in the opposite order.
        let [loan, bytes] =
            [LOAN, RECORD].map(|it| fs::read(dir.path().join(it)).unwrap_or_default());
        let mut given = GivenFiles::decode(&bytes).unwrap_or_default();
        let lent = loan.get(LOAN_HEADER_BYTES..).and_then(decode_entries).unwrap_or_default();
        given.lent = lent.into_iter().map(|it| (it.path, it.identity)).collect();
        given.notice_setup(dir);
        given
    }

    /// Returns the paths of the files of the upload and the inputs.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.entries
            .iter()
            .filter(|it| it.flags & (RESTORED | DIRECTORY) == 0)
            .map(|it| it.path.as_path())
    }

    /// Returns the paths that are on [`loan`], unless the worker has since deleted the unchanged files.
    pub fn lent(&self) -> impl Iterator<Item = &PathBuf> {
        self.lent.keys().filter(|_| !self.is_stripped)
    }

    /// Reads the record of the attempt's setup again, unless that had ended.
    pub fn notice_setup(&mut self, dir: &AttemptDir) {
        if !self.setup.has_ended() {
            let given = self.entries.iter().filter(|it| it.flags & RESTORED == 0);
            self.setup = SetupFiles::read(dir.path(), given);
        }
    }

    /// Whether the setup has begun, and has not succeeded. The directory is then in no state of the job.
    pub fn is_in_setup(&self) -> bool {
        self.setup.is_unfinished()
    }

    /// Whether the setup has changed or deleted files of the upload or the inputs.
    pub fn has_setup_changes(&self) -> bool {
        !self.setup.changed.is_empty()
    }

    /// Returns the given paths that `output` lists, as changed or deleted. Parents come first.
    pub fn changed_in(&self, output: &Listing) -> BTreeSet<PathBuf> {
        let given = self.entries.iter().filter(|it| it.flags & RESTORED == 0).map(|it| &it.path);
        given.filter(|it| output.contains_key(*it)).cloned().into_set()
    }

    /// Returns what `--setup` has made and `output` lists as deleted, if this attempt's record shows that.
    pub fn removed_in(&self, output: &Listing) -> Option<Vec<OsString>> {
        let is_deleted =
            |path: &&PathBuf| output.get(*path).is_some_and(|it| it.entry(path).is_none());
        let removed = self.setup.made.keys().filter(is_deleted).map(OsString::from);
        self.setup.is_listed().then(|| removed.collect())
    }

    /// Whether the record exists, and the worker has deleted or lent none of the files.
    pub fn is_whole(&self) -> bool {
        !self.is_stripped && !self.entries.is_empty() && self.lent.is_empty()
    }

    /// Writes the record of the attempt whose directory is `new`, and which takes over the working directory of `old`. Undoes the
    /// setup there, because that runs again. The given files that it [has changed](Self::has_setup_changes) come from `new`.
    pub fn hand_over(old: &AttemptDir, new: &Path) -> io::Result<()> {
        let (mut given, mut made) = (GivenFiles::read(old), BTreeSet::new());
        walk(&old.files(), &BTreeSet::new(), &mut |it| {
            let is_made = |path: &&Path| {
                given.source(it) == Source::Given
                    && !given.identities.contains_key(&it.identity(path))
            };
            made.extend(it.path.filter(is_made).map(Path::to_owned));
            Next::Enter
        });
        let open = |it: PathBuf| Dir::open_ambient_dir(it, cap_std::ambient_authority());
        let (top, fresh) = (open(old.files())?, open(new.join(FILES))?);
        given.setup.begin_removing(old.path())?;
        let is_unchanged_since = |(path, is_deleted): &(&PathBuf, &bool)| {
            made.contains(*path) || (**is_deleted && top.symlink_metadata(path).is_err())
        };
        let renewed = given.setup.changed.iter().filter(is_unchanged_since);
        let renewed = renewed.map(|it| it.0.clone()).into_set();
        given.entries.iter().for_each(|it| _ = made.remove(&it.path));
        // A directory stays if the job has written below it.
        made.iter().rev().for_each(|it| _ = top.remove_file(it).or_else(|_| top.remove_dir(it)));
        // This fails below a directory that has just been moved, or that the job has deleted.
        renewed.iter().for_each(|it| _ = fresh.rename(it, &top, it));
        let given_at = given.given_at;
        given.add_new(old.path(), &|it| if renewed.contains(it) { 0 } else { RESTORED });
        create_private(&new.join(RECORD))?.write_all(&GivenFiles { given_at, ..given }.encode())
    }

    /// Says where something in the working directory comes from.
    pub fn source(&self, found: &Found<'_>) -> Source {
        match found.path {
            Some(path) => self.source_of(path, found.identity(path), found.changed_at()),
            None => Source::Command,
        }
    }

    /// Like [`source`](Self::source), for a listed path.
    pub fn source_in(&self, path: &Path, it: &Version) -> Source {
        let times =
            [it.modified, it.changed].map(|it| Duration::from_nanos(it.max(0).unsigned_abs()));
        let identity = match &it.target {
            Some(target) => identity(path, target.as_os_str().as_bytes()),
            None if it.is_dir() => identity(path, &[]),
            None => file_identity(path, it.inode, it.size, times),
        };
        self.source_of(path, identity, times[1])
    }

    pub fn is_given(&self, path: &Path, it: &Version) -> bool {
        self.source_in(path, it) == Source::Given
    }

    /// Returns the recorded paths that the working directory `dir` lacks, or has as a directory instead of a file or the reverse.
    /// Parents come first.
    pub fn deleted(&self, dir: &Dir) -> Vec<PathBuf> {
        self.deleted_by(&|path| match dir.symlink_metadata(path) {
            Err(it)
                if matches!(it.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
            {
                None
            }
            found => Some(found.map_or_else(
                |_| self.identities.contains_key(&identity(path, &[])),
                |it| it.is_dir(),
            )),
        })
    }

    /// Like [`deleted`](Self::deleted). `is_dir` returns `None` for a path that does not exist.
    pub fn deleted_by(&self, is_dir: &dyn Fn(&Path) -> Option<bool>) -> Vec<PathBuf> {
        // A restore may have replaced a given file with a directory, so the last entry of a path counts.
        let is_kept = |it: &&Entry| {
            self.setup.changed.get(&it.path) != Some(&true) && !self.lent.contains_key(&it.path)
        };
        let entries = self.entries.iter().filter(is_kept).map(|it| (&it.path, it.flags));
        let all = self.setup.made.iter().map(|(path, it)| (path, *it)).chain(entries);
        let (last, first) = (all.clone().into_map(), all.rev().into_map());
        let mut deleted = BTreeSet::<PathBuf>::new();
        for (path, flags) in last {
            let is_gone = || {
                is_dir(path).is_none_or(|now| {
                    [flags, first[path]].iter().any(|it| now != (it & DIRECTORY != 0))
                })
            };
            let was_inside =
                || flags & RESTORED == 0 && path.parent().is_some_and(|it| deleted.contains(it));
            if if self.is_stripped { flags & DELETED != 0 } else { was_inside() || is_gone() } {
                deleted.insert(path.clone());
            }
        }
        deleted.into_iter().collect()
    }

    /// Records that the worker is about to delete the unchanged files, so that they are not taken as deleted by the job.
    pub fn begin_stripping(&mut self, dir: &AttemptDir) -> io::Result<()> {
        if self.is_stripped || self.entries.is_empty() {
            return Ok(());
        }
        let top = Dir::open_ambient_dir(dir.files(), cap_std::ambient_authority())?;
        let deleted = self.deleted(&top).into_iter().into_set();
        self.entries
            .iter_mut()
            .filter(|it| deleted.contains(&it.path))
            .for_each(|it| it.flags |= DELETED);
        self.is_stripped = true;
        self.overwrite(dir)
    }

    fn overwrite(&self, dir: &AttemptDir) -> io::Result<()> {
        let mut file = File::options().write(true).open(dir.path().join(RECORD))?;
        file.write_all(&self.encode()).and_then(|()| file.sync_data())
    }

    fn source_of(&self, path: &Path, identity: u64, changed_at: Duration) -> Source {
        let is_from_setup = || {
            let is_during = self.given_at < changed_at && changed_at < self.setup.unlisted_until;
            (is_during || self.setup.identities.contains(&identity))
                && !self.given_at.is_zero()
                && !self.restored.contains(path)
        };
        match self.identities.get(&identity) {
            Some(true) => Source::Restored,
            Some(false) => Source::Given,
            None if is_from_setup() || self.lent.contains_key(path) => Source::Given,
            None => Source::Command,
        }
    }

    /// Adds what the record lacks of the working directory of `dir`.
    fn add_new(&mut self, dir: &Path, flags: &dyn Fn(&Path) -> u8) {
        walk(&dir.join(FILES), &BTreeSet::new(), &mut |it| {
            if it.is_temporary() {
                return Next::Skip;
            }
            if let Some(path) = it.path
                && let identity = it.identity(path)
                && !self.identities.contains_key(&identity)
            {
                self.given_at = self.given_at.max(it.changed_at());
                let flags = flags(path) | if it.kind.is_dir() { DIRECTORY } else { 0 };
                self.entries.push(Entry { flags, identity, path: path.to_owned() });
            }
            Next::Enter
        });
    }

    fn encode(&self) -> Vec<u8> {
        let given_at = (self.given_at.as_nanos() as u64).to_le_bytes();
        [&[u8::from(self.is_stripped)], &given_at[..], &encode_entries(&self.entries)].concat()
    }

    fn decode(bytes: &[u8]) -> Option<GivenFiles> {
        let (is_stripped, rest) = bytes.split_first()?;
        let (given_at, rest) = rest.split_first_chunk()?;
        let (entries, is_restored) = (decode_entries(rest)?, |it: &Entry| it.flags & RESTORED != 0);
        Some(GivenFiles {
            is_stripped: *is_stripped != 0,
            given_at: Duration::from_nanos(u64::from_le_bytes(*given_at)),
            setup: SetupFiles::default(),
            identities: entries.iter().map(|it| (it.identity, is_restored(it))).collect(),
            lent: HashMap::new(),
            restored: entries
                .iter()
                .filter(|it| is_restored(it))
                .map(|it| it.path.clone())
                .into_set(),
            entries,
        })
    }
}
