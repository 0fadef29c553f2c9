//! Extracts transferred files into a directory, and never writes outside it.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use cap_std::fs::{
    Dir, DirBuilder, DirBuilderExt as _, MetadataExt as _, OpenOptions, OpenOptionsExt as _,
};
use rustix::fs::{AtFlags, OFlags, Timespec, Timestamps, utimensat};
use uuid::Uuid;

use super::entry::{Attributes, Entry, Kind, Limits, Sink, Validator, copy_contents};
use super::error::{Error, Result};
use super::walk::open_child;

/// Extracts files into a temporary directory inside the destination, and moves them into place when all have arrived. Dropping the
/// extractor earlier leaves the destination as it was.
///
/// It never writes through a symbolic link. A replaced file keeps its read and write permissions, and an existing directory its attributes.
#[derive(Debug)]
pub struct Extractor {
    pub(super) destination: Dir,
    pub(super) temporary: Dir,
    temporary_name: String,
    validator: Validator,
    /// The open parent directory of the last extracted file. It is cached because the next file usually goes there too.
    current: Option<(PathBuf, Dir)>,
    /// See [`Extractor::replacing`].
    is_exact: bool,
    /// The directories get their attributes last, because those may forbid writing.
    directories: BTreeMap<PathBuf, Attributes>,
    /// The first name of each file with several, by its node, inode and time.
    names: BTreeMap<(u32, u64, i64), PathBuf>,
}

/// The unit in which files have holes.
const BLOCK: usize = 4096;
const NANOS: i64 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// The first pass of moving extracted files into place. It finds conflicts, and changes nothing in the destination.
    Prepare,
    Move,
    /// The only pass of a [replacing](Extractor::replacing) extraction.
    Replace,
}

impl Extractor {
    /// Starts to extract into `dir`.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn new(dir: &Dir, limits: Limits) -> Result<Extractor> {
        let failed = |error| Error::io("cannot write to the destination directory", error);
        let destination = dir.try_clone().map_err(failed)?;
        let temporary_name = format!(".drigs-partial-{}", Uuid::new_v4().simple());
        dir.create_dir_with(&temporary_name, DirBuilder::new().mode(0o700)).map_err(failed)?;
        let temporary = open_subdir(dir, Path::new(&temporary_name)).map_err(failed)?;
        let validator = Validator::new(limits);
        Ok(Extractor {
            destination,
            temporary,
            temporary_name,
            validator,
            current: None,
            is_exact: false,
            directories: BTreeMap::new(),
            names: BTreeMap::new(),
        })
    }

    /// Lets the extractor create symbolic links that point outside the destination directory, as a job's own directory may have.
    pub fn allow_external_links(mut self) -> Extractor {
        self.validator.allow_external_links = true;
        self
    }

    /// Makes each path exactly what is sent, and replaces whatever is in the way.
    pub fn replacing(mut self) -> Extractor {
        self.is_exact = true;
        self
    }

    /// Whether the destination has a file or link at `path`.
    pub fn would_replace(&self, path: &Path) -> bool {
        self.destination.symlink_metadata(path).is_ok_and(|it| it.is_file() || it.is_symlink())
    }

    /// Merges the extracted files into the destination. Each existing file is replaced atomically.
    ///
    /// # Errors
    /// A directory would replace something else or the reverse, or a file cannot be moved.
    pub fn finish(mut self) -> Result<()> {
        let Extractor { destination, temporary, directories, is_exact, .. } = &mut self;
        directories.retain(|path, _| *is_exact || !destination.exists(path));
        for pass in if *is_exact { &[Pass::Replace][..] } else { &[Pass::Prepare, Pass::Move] } {
            merge(temporary, destination, Path::new(""), *pass)?;
        }
        directories.iter().rev().try_for_each(|(path, it)| {
            let set = destination.open(path).and_then(|dir| set_attributes(&dir.into_std(), it));
            set.map_err(|error| Error::writing(path, error))
        })
    }

    /// Adds a file whose contents `write` supplies.
    ///
    /// # Errors
    /// As for [`create_file`](Self::create_file), or `write` fails.
    pub fn add_with(
        &mut self,
        entry: &Entry,
        write: impl FnOnce(&File) -> Result<()>,
    ) -> Result<()> {
        let failed = |error| Error::writing(&entry.path, error);
        if let Some(it) = entry.attributes.filter(|it| it.inode != 0) {
            let first = self.names.entry((it.node, it.inode, it.modified));
            let first = first.or_insert_with(|| entry.path.clone()).clone();
            if first != entry.path {
                self.prepare(entry)?;
                return self
                    .temporary
                    .hard_link(first, &self.temporary, &entry.path)
                    .map_err(failed);
            }
        }
        let file = self.create_file(entry)?;
        write(&file)?;
        entry.attributes.map_or(Ok(()), |it| set_attributes(&file, &it)).map_err(failed)
    }

    /// Creates the empty file for `entry`, open for reading and writing. The caller writes its contents.
    ///
    /// # Errors
    /// The entry is unsafe or exceeds the limits, or the file cannot be created.
    pub fn create_file(&mut self, entry: &Entry) -> Result<File> {
        let (dir, name) = self.prepare(entry)?;
        let is_executable = matches!(entry.kind, Kind::File { executable: true, .. });
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(if is_executable {
            0o777
        } else {
            0o666
        });
        let file = dir.open_with(name, &options);
        Ok(file.map_err(|error| Error::writing(&entry.path, error))?.into_std())
    }

    /// Checks `entry`, and returns the directory in which to create it and its name there.
    fn prepare<'a>(&mut self, entry: &'a Entry) -> Result<(&Dir, &'a Path)> {
        self.validator.check(entry)?;
        let failed = |error| Error::writing(&entry.path, error);
        let name = Path::new(entry.path.file_name().expect("a validated path has a file name"));
        let dir = self.enter(entry.path.parent().unwrap_or(Path::new(""))).map_err(failed)?;
        if cfg!(target_os = "macos") && has_other_spelling(dir, name).map_err(failed)? {
            return Err(Error::Refused(format!(
                "`{}` and another file have the same name on this disk, which ignores case; copy them one at a time, to different directories",
                entry.path.display()
            )));
        }
        // As in tar, the last entry with a name wins. If the earlier one cannot be removed, creating the new one reports the error.
        let _ = dir.remove_file(name);
        Ok((dir, name))
    }

    /// Opens the subdirectory `path` of the temporary extraction directory, and creates it if needed.
    fn enter(&mut self, path: &Path) -> io::Result<&Dir> {
        if let Some(current) = self.current.take().filter(|(current, _)| current == path) {
            return Ok(&self.current.insert(current).1);
        }
        let mut dir = self.temporary.try_clone()?;
        for name in path {
            if create_dir(&dir, Path::new(name))? {
                self.validator.count_entry().map_err(io::Error::other)?;
            }
            dir = open_subdir(&dir, Path::new(name))?;
        }
        Ok(&self.current.insert((path.to_owned(), dir)).1)
    }
}

impl Sink for Extractor {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        let failed = |error| Error::writing(&entry.path, error);
        match &entry.kind {
            Kind::Directory => {
                self.directories.extend(entry.attributes.map(|it| (entry.path.clone(), it)));
                let (dir, name) = self.prepare(entry)?;
                create_dir(dir, name).map(drop).map_err(failed)
            }
            Kind::Symlink { target } => {
                let (dir, name) = self.prepare(entry)?;
                dir.symlink_contents(target, name).map_err(failed)?;
                if let Some(it) = entry.attributes {
                    let (tv_sec, nanos) =
                        (it.modified.div_euclid(NANOS), it.modified.rem_euclid(NANOS));
                    let at = Timespec { tv_sec, tv_nsec: nanos as _ };
                    let times = Timestamps { last_access: at, last_modification: at };
                    // Some file systems have no times for links.
                    let _ = utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW);
                }
                Ok(())
            }
            Kind::File { size, .. } => self.add_with(entry, |file| {
                let (has_holes, mut offset) = (entry.attributes.is_some_and(|it| it.holes > 0), 0);
                copy_contents(entry, contents, &mut |data| {
                    let start = offset;
                    offset += data.len() as u64;
                    let written = if has_holes {
                        write_sparse(file, data, start)
                    } else {
                        file.write_all_at(data, start)
                    };
                    written.map_err(failed)
                })?;
                if has_holes { file.set_len(*size).map_err(failed) } else { Ok(()) }
            }),
        }
    }
}

impl Drop for Extractor {
    fn drop(&mut self) {
        let _ = self.destination.remove_dir_all(&self.temporary_name);
    }
}

/// Writes `data` at `offset`, except for the blocks that have only zeros.
fn write_sparse(file: &File, data: &[u8], mut offset: u64) -> io::Result<()> {
    let (head, rest) = data.split_at(data.len().min(offset.wrapping_neg() as usize % BLOCK));
    let blocks = [head].into_iter().chain(rest.chunks(BLOCK));
    let blocks = Vec::from_iter(blocks.map(|it| (it.len(), *it == [0; BLOCK][..it.len()])));
    let mut left = data;
    for run in blocks.chunk_by(|a, b| a.1 == b.1) {
        let piece;
        (piece, left) = left.split_at(run.iter().map(|it| it.0).sum());
        file.write_all_at(if run[0].1 { &[] } else { piece }, offset)?;
        offset += piece.len() as u64;
    }
    Ok(())
}

fn set_attributes(file: &File, attributes: &Attributes) -> io::Result<()> {
    let mode = std::fs::Permissions::from_mode(attributes.mode & 0o777);
    match file.set_modified(attributes.time()).and_then(|()| file.set_permissions(mode)) {
        // A shared directory may belong to another user, or be on a file system without these attributes.
        Err(it)
            if matches!(
                it.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}

fn merge(from: &Dir, to: &Dir, parent: &Path, pass: Pass) -> Result<()> {
    let unreadable = |error| Error::reading(parent, error);
    // Some network file systems skip entries if a directory changes while it is listed.
    let names = from.entries().map_err(unreadable)?.map(|entry| Ok(entry?.file_name().into()));
    for name in names.collect::<io::Result<Vec<PathBuf>>>().map_err(unreadable)? {
        let path = parent.join(&name);
        let failed = |error| Error::writing(&path, error);
        let new = from.symlink_metadata(&name).map_err(failed)?;
        match to.symlink_metadata(&name) {
            Ok(old) if old.is_dir() && new.is_dir() => {
                let from = open_subdir(from, &name).map_err(failed)?;
                merge(&from, &open_subdir(to, &name).map_err(failed)?, &path, pass)?;
                continue;
            }
            Ok(old) if pass == Pass::Replace && old.is_dir() => {
                to.remove_dir_all(&name).map_err(failed)?
            }
            Ok(_) if pass == Pass::Replace && new.is_dir() => {
                to.remove_file(&name).map_err(failed)?
            }
            Ok(old) if new.is_dir() || !(old.is_file() || old.is_symlink()) => {
                return Err(Error::Refused(format!(
                    "`{}` exists in the destination and is not a {}; remove it, or choose another destination",
                    path.display(),
                    if new.is_dir() { "directory" } else { "regular file" }
                )));
            }
            Ok(old) if pass == Pass::Prepare && old.is_file() && new.is_file() => {
                prepare_replacement(from, &name, old.mode(), new.mode()).map_err(failed)?;
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            Ok(_) | Err(_) => {}
        }
        if pass != Pass::Prepare {
            from.rename(&name, to, &name).map_err(failed)?;
        }
    }
    Ok(())
}

/// Prepares an extracted file to replace an existing one. Copies the old file's read and write permissions, so that a private file
/// stays private. Also syncs the new file to disk, so that a crash cannot lose both versions.
fn prepare_replacement(dir: &Dir, name: &Path, old_mode: u32, new_mode: u32) -> io::Result<()> {
    let file = open_child(dir, name, OFlags::RDONLY)?;
    let executable_by_readers = new_mode & 0o111 & (old_mode >> 2);
    let mode = (old_mode & 0o666) | executable_by_readers;
    if mode != new_mode & 0o777 {
        file.set_permissions(std::fs::Permissions::from_mode(mode))?;
    }
    file.sync_data()
}

/// Whether `name` leads to an entry of `dir` that has another name, as on a disk that ignores case.
fn has_other_spelling(dir: &Dir, name: &Path) -> io::Result<bool> {
    Ok(dir.symlink_metadata(name).is_ok()
        && !dir.entries()?.flatten().any(|entry| entry.file_name() == name.as_os_str()))
}

/// Creates a directory. Returns false if something with that name already exists.
fn create_dir(parent: &Dir, name: &Path) -> io::Result<bool> {
    match parent.create_dir(name) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|()| true),
    }
}

fn open_subdir(parent: &Dir, name: &Path) -> io::Result<Dir> {
    open_child(parent, name, OFlags::DIRECTORY).map(Dir::from_std_file)
}
