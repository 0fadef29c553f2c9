//! Decides which downloaded files are written into a directory that may already have files of the same names.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    path::PathBuf,
};

use cap_std::fs::{OpenOptions, OpenOptionsExt as _};

use super::user::io_error;
use drigs_client::blob::{self, Dir, Entry, Kind, Sink};

#[derive(Clone, Debug, Default)]
pub struct MergeRules {
    /// Whether files that already exist in the target directory belong to the user, and so must not be overwritten.
    pub protects_existing: bool,
    /// The paths that have already been downloaded, tracked when the artifacts of a multi-node job are merged into one directory.
    /// If several nodes uploaded the same path, the first copy is kept. `None` for the artifacts of a single-node job.
    pub supplied: Option<BTreeSet<PathBuf>>,
}

/// A filter that drops the downloaded files that must not overwrite files in the target directory, and passes on the rest for
/// writing.
pub struct Merge<'a> {
    pub rules: &'a mut MergeRules,
    pub dir: &'a Dir,
    pub sink: &'a mut dyn Sink,
}

impl Sink for Merge<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> blob::Result<()> {
        let path = &entry.path;
        if self.rules.supplied.as_mut().is_some_and(|paths| !paths.insert(path.clone())) {
            return io::copy(contents, &mut io::sink()).map(drop).map_err(io_error("read", path));
        }
        if !self.rules.protects_existing || self.dir.symlink_metadata(path).is_err() {
            return self.sink.add(entry, contents);
        }
        // An earlier attempt or another task of the array may have written the same entry.
        if is_same(self.dir, entry, contents).map_err(io_error("read", path))? {
            return Ok(());
        }
        Err(blob::Error::Refused(format!(
            "`{}` already exists with other contents; move it away, or choose another directory with --input JOB=DIR",
            path.display()
        )))
    }
}

fn is_same(dir: &Dir, entry: &Entry, contents: &mut dyn Read) -> io::Result<bool> {
    let old = dir.symlink_metadata(&entry.path)?;
    match &entry.kind {
        Kind::Directory => Ok(old.is_dir()),
        Kind::Symlink { target } => {
            Ok(dir.read_link_contents(&entry.path).is_ok_and(|it| it == *target))
        }
        Kind::File { size, .. } if old.is_file() && old.len() == *size => {
            let mut file = dir.open_with(
                &entry.path,
                OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK),
            )?;
            Ok(hash(&mut file)? == hash(contents)?)
        }
        Kind::File { .. } => Ok(false),
    }
}

fn hash(contents: &mut dyn Read) -> io::Result<blake3::Hash> {
    Ok(blake3::Hasher::new().update_reader(contents)?.finalize())
}
