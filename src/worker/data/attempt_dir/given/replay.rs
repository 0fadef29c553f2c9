//! Lets the `--setup` of a resumed job see the directory that it saw the first time. Everything here blocks.
//!
//! A snapshot lacks what the setup has made, so the setup runs again. Its process first hides the restored files, and brings back the
//! given files that the job has changed. After the command, it repeats the job's changes.
//!
//! A gang's snapshots apply each node's directory renames to all nodes, so hiding files there would lose other nodes' files. A gang's
//! setup therefore runs *in place*: it sees the restored files, and must not change them.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs,
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{MetadataExt as _, fchown},
    path::Path,
    time::SystemTime,
};

use serde::{Deserialize, Serialize};

use super::{GivenFiles, Source, set_times, walk};
use crate::data::attempt_dir::{AttemptDir, FILES};
use crate::data::own_names;
use crate::system::files::create_private;
use crate::system::tree::{self, Next};
use drigs_client::blob::{Dir, Origin};

/// The file in an attempt's directory. The job's user owns it.
const FILE: &str = "replay.json";

/// Paths are relative to the working directory.
#[derive(Debug, Serialize, Deserialize)]
pub struct Replay {
    /// A temporary directory with the original versions of the uploaded files and inputs that the job has changed or deleted.
    /// It is `None` for a setup that runs in place.
    originals: Option<String>,
    /// A temporary directory for the `restored` paths, each of which includes all below it.
    hidden: String,
    restored: BTreeSet<OsString>,
    deleted: Vec<OsString>,
    /// The latest time for a file that the setup makes. A later one would make the job's results look outdated.
    latest: Option<SystemTime>,
}

impl Replay {
    /// Writes the plan for the attempt whose directory is `dir`, and whose restored files are in `files`.
    pub fn write(
        dir: &Path,
        files: &Path,
        originals: Option<String>,
        origin: &Origin,
        uid: Option<u32>,
    ) -> io::Result<()> {
        let (given, mut restored) =
            (GivenFiles::read(&AttemptDir::at(dir.to_owned())), BTreeSet::new());
        walk(files, &BTreeSet::new(), &mut |it| match (given.source(it), it.path) {
            (Source::Given, _) => Next::Enter,
            (Source::Restored, Some(path)) => {
                restored.insert(path.into());
                Next::Skip
            }
            (Source::Restored | Source::Command, _) => Next::Skip,
        });
        let top = Dir::open_ambient_dir(files, cap_std::ambient_authority())?;
        let deleted = given.deleted(&top).into_iter().map(OsString::from);
        let deleted = deleted.chain(origin.removed.iter().cloned());
        let replay = Replay {
            originals,
            hidden: own_names::partial(),
            restored,
            deleted: deleted.filter(|it| top.symlink_metadata(it).is_err()).collect(),
            // What is made of new code is new.
            latest: origin.uploaded_at.filter(|_| origin.edited.is_empty()),
        };
        let mut file = create_private(&dir.join(FILE))?;
        fchown(&file, uid, None).and_then(|()| file.write_all(&serde_json::to_vec(&replay)?))
    }

    /// Begins the replay of the attempt whose directory is `dir`, if it has one.
    pub(super) fn begin(dir: &Path) -> io::Result<Option<Replay>> {
        let replay: Replay = match fs::read(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => serde_json::from_slice(&read?)?,
        };
        let top = dir.join(FILES);
        let Some(originals) = replay.originals.as_ref().map(|it| top.join(it)) else {
            return Ok(Some(replay));
        };
        let hidden = top.join(&replay.hidden);
        for path in &replay.restored {
            move_over(&top.join(path), &hidden.join(path))?;
        }
        if originals.exists() {
            move_into(&originals, &top).and_then(|()| tree::remove(&originals))?;
        }
        Ok(Some(replay))
    }

    /// Fails if a setup that runs in place has `changed` a restored file. `__pycache__` is exempt, because it is only a cache.
    pub(super) fn check<'a>(&self, mut changed: impl Iterator<Item = &'a Path>) -> io::Result<()> {
        let is_restored = |path: &&Path| {
            path.ancestors().any(|it| self.restored.contains(it.as_os_str()))
                && !path.iter().any(|it| it == "__pycache__")
        };
        let Some(path) = changed.find(is_restored).filter(|_| self.originals.is_none()) else {
            return Ok(());
        };
        Err(io::Error::other(format!(
            "it has changed `{}`. On several nodes it must leave existing files alone, so give `drigs rerun --resume` another --setup",
            path.to_string_lossy().escape_debug()
        )))
    }

    /// Moves the modification times of the files in `made` back to `latest`, if they are later.
    pub(super) fn backdate(&self, dir: &Path, made: &BTreeSet<&Path>) -> io::Result<()> {
        let Some(latest) = self.latest else { return Ok(()) };
        set_times(dir, &|path| {
            let file = dir.join(FILES).join(made.get(path)?).symlink_metadata().ok()?;
            // A file with several names may belong to a cache.
            (file.nlink() == 1 && file.modified().ok()? > latest).then_some(latest)
        })
    }

    pub(super) fn end(self, dir: &Path) -> io::Result<()> {
        let top = dir.join(FILES);
        for path in self.deleted.iter().map(|it| top.join(it)) {
            if path.symlink_metadata().is_ok_and(|it| self.originals.is_some() || !it.is_dir()) {
                tree::remove(&path)?;
            }
        }
        let hidden = top.join(self.hidden);
        if hidden.exists() {
            move_into(&hidden, &top).and_then(|()| tree::remove(&hidden))?;
        }
        Ok(())
    }
}

fn move_into(from: &Path, to: &Path) -> io::Result<()> {
    let names = fs::read_dir(from)?.map(|it| Ok(it?.file_name()));
    let names: Vec<OsString> = names.collect::<io::Result<_>>()?;
    names.iter().try_for_each(|it| move_over(&from.join(it), &to.join(it)))
}

/// Replaces `to` by `from`. If both are directories and `to` is not empty, merges them instead.
fn move_over(from: &Path, to: &Path) -> io::Result<()> {
    let new = match from.symlink_metadata() {
        // The build of the environment has deleted it.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    // Moving a directory, or what is in it, needs the right to write to it.
    let is_locked = new.is_dir() && new.mode() & 0o700 != 0o700;
    if is_locked {
        fs::set_permissions(from, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    }
    match to.symlink_metadata() {
        Ok(old) if old.is_dir() && new.is_dir() && fs::read_dir(to)?.next().is_some() => {
            move_into(from, to)?
        }
        Ok(_) => tree::remove(to).and_then(|()| fs::rename(from, to))?,
        Err(_) => fs::create_dir_all(to.with_file_name("")).and_then(|()| fs::rename(from, to))?,
    }
    if is_locked { fs::set_permissions(to, new.permissions()) } else { Ok(()) }
}
