//! Fixes the contents of a snapshot's files before its upload begins, so that the job may delete or rewrite them meanwhile.
//!
//! The files that the upload must read are copied into the *spool*, a file without a name, while that takes at most a quarter of the free
//! space. The largest are opened first, so those that do not fit still survive their deletion.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs::File,
    io::{self, ErrorKind, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use super::{busy::Activity, select::Choice};
use crate::data::checkpoint_dir::{Version, names::is_log, open};
use drigs_client::blob::{self, Dir, Kind, Sink, Stamped, StatCache, snapshot_path, writers};
use drigs_core::model::Sort as _;

/// The files of one snapshot may take 1/N of the worker's descriptors.
const DESCRIPTOR_DIVISOR: u64 = 16;
const SPACE_DIVISOR: u64 = 4;
/// A copy that starts at a multiple of the block size can share the blocks of its original.
const BLOCK: u64 = 4096;

/// The chosen files of one directory.
pub struct Captured {
    pub choice: Choice,
    /// The directory's path in the snapshot.
    pub prefix: PathBuf,
    /// The files that could not be captured, and are held instead.
    pub failed: BTreeSet<PathBuf>,
    dir: Arc<Dir>,
    listed: Vec<Stamped>,
    files: Vec<Source>,
}

struct Source {
    path: PathBuf,
    version: Version,
    is_independent: bool,
    may_grow: bool,
    file: Option<File>,
    /// The offset of the copy in the spool.
    copied_to: Option<u64>,
}

impl Captured {
    /// Fails with [`blob::Error::Changed`] if a file of a save is no longer as it was listed.
    pub fn new(
        dir: Arc<Dir>,
        choice: Choice,
        prefix: &Path,
        activity: &Activity,
        known: &StatCache,
        spool: Option<&File>,
    ) -> blob::Result<Captured> {
        let (now, mut files, mut listed) = (SystemTime::now(), Vec::new(), Vec::new());
        for (path, &version) in choice.listing.files() {
            let is_open = activity.has(path, |it| it.is_open);
            let stamp = Some(version.stamp()).filter(|it| it.is_settled(now) && !is_open);
            listed.push(Stamped { entry: entry(snapshot_path(prefix, path), &version), stamp });
            let is_independent = choice.independent.contains(path);
            let may_grow = is_independent && (is_open || is_log(path));
            files.push(Source {
                path: path.clone(),
                version,
                is_independent,
                may_grow,
                file: None,
                copied_to: None,
            });
        }
        let needed = files.iter_mut().zip(known.lacks(&listed)).filter(|it| it.1);
        let (mut needed, mut failed) = (Vec::from_iter(needed.map(|it| it.0)), BTreeSet::new());
        needed.order_by_key(|it| Reverse(it.version.size));
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile)
            .current
            .unwrap_or(u64::MAX);
        for source in needed.iter_mut().take((limit / DESCRIPTOR_DIVISOR) as usize) {
            source.file = open(&dir, &source.path).ok();
        }
        let disk = spool.and_then(|it| rustix::fs::fstatvfs(it).ok());
        let mut room = disk.map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize) / SPACE_DIVISOR);
        for source in needed.into_iter().rev() {
            let left = room.checked_sub(source.version.size.next_multiple_of(BLOCK));
            room = left.unwrap_or(room);
            match source.capture(&dir, left.and(spool), activity.pids.as_deref()) {
                Ok(()) => {}
                Err(error @ blob::Error::Changed(_)) if !source.is_independent => {
                    return Err(error);
                }
                Err(_) => _ = failed.insert(source.path.clone()),
            }
        }
        Ok(Captured { choice, prefix: prefix.to_owned(), failed, dir, listed, files })
    }

    /// Adds the directories and files to `sink`, and their times and permissions to `attributes`. Returns the next value of `known`.
    pub fn send(
        &self,
        known: &StatCache,
        spool: Option<&File>,
        attributes: &mut Vec<(SystemTime, u32)>,
        sink: &mut dyn Sink,
    ) -> blob::Result<StatCache> {
        for (path, version) in &self.choice.listing.directories {
            sink.add(
                &blob::Entry { path: snapshot_path(&self.prefix, path), kind: Kind::Directory },
                &mut io::empty(),
            )?;
            attributes.push((version.modified, version.mode));
        }
        let mut listed = self.listed.clone();
        for (listed, Source { path, version, .. }) in listed.iter_mut().zip(&self.files) {
            match self.failed.contains(path) {
                true => listed.stamp = None,
                false => attributes.push((version.modified, version.mode)),
            }
        }
        known.add_files(&listed, sink, &mut |index, sink| {
            let source = &self.files[index];
            let entry = entry(snapshot_path(&self.prefix, &source.path), &source.version);
            match source.copied_to.zip(spool) {
                _ if self.failed.contains(&source.path) => Ok(()),
                Some((offset, mut spool)) => {
                    spool.seek(SeekFrom::Start(offset)).map_err(|it| source.error(it))?;
                    sink.add(&entry, &mut spool)
                }
                None => {
                    let mut file = source.open(&self.dir)?;
                    sink.add(&entry, &mut file)?;
                    source.check(&self.dir, &file)
                }
            }
        })
    }
}

impl Source {
    fn capture(
        &mut self,
        dir: &Dir,
        spool: Option<&File>,
        pids: Option<&[i32]>,
    ) -> blob::Result<()> {
        let file = self.open(dir)?;
        if let Err(error) = self.check(dir, &file) {
            self.version = self.version_of(&file)?;
            let name = self.path.file_name().unwrap_or_default();
            if !self.is_independent
                || self.version.size == 0
                || !writers::open(&[(self.version.inode, name)].into(), pids).is_empty()
            {
                return Err(error);
            }
        }
        let copy = |mut spool: &File| {
            let offset =
                spool.seek(SeekFrom::Start(spool.metadata()?.len().next_multiple_of(BLOCK)))?;
            io::copy(&mut (&file).take(self.version.size), &mut spool)
                .map(|count| (count == self.version.size).then_some(offset))
        };
        // Without a copy, the upload reads the file itself.
        self.copied_to = spool.and_then(|it| copy(it).ok()?);
        self.file.take_if(|_| self.copied_to.is_some());
        self.check(dir, &file)
    }

    fn open(&self, dir: &Dir) -> blob::Result<File> {
        let file = self.file.as_ref().map_or_else(|| open(dir, &self.path), File::try_clone);
        file.and_then(|mut it| it.rewind().map(|()| it)).map_err(|it| self.error(it))
    }

    /// Fails unless `file` still begins with the contents of [`version`](Self::version).
    fn check(&self, dir: &Dir, file: &File) -> blob::Result<()> {
        let (old, now) = (self.version, self.version_of(file)?);
        // Renaming or deleting a file also changes its inode.
        let has_moved = || {
            !dir.symlink_metadata(&self.path)
                .and_then(|it| Version::of(&it))
                .is_ok_and(|it| it.inode == old.inode)
        };
        let is_same = (old.size, old.modified) == (now.size, now.modified)
            && (old.changed == now.changed || has_moved());
        match old.inode == now.inode && (is_same || (self.may_grow && now.size > old.size)) {
            true => Ok(()),
            false => Err(self.error(ErrorKind::NotFound.into())),
        }
    }

    fn version_of(&self, file: &File) -> blob::Result<Version> {
        cap_std::fs::Metadata::from_file(file)
            .and_then(|it| Version::of(&it))
            .map_err(|it| self.error(it))
    }

    fn error(&self, error: io::Error) -> blob::Error {
        match error.kind() == ErrorKind::NotFound {
            true => blob::Error::Changed(self.path.display().to_string()),
            false => blob::Error::reading(&self.path, error),
        }
    }
}

fn entry(path: PathBuf, version: &Version) -> blob::Entry {
    blob::Entry {
        path,
        kind: Kind::File { size: version.size, executable: version.mode & 0o100 != 0 },
    }
}
