//! Lists a job's directory with what tells one version of each file from another.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::File,
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use cap_std::fs::{OpenOptions, OpenOptionsExt as _};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat, openat, statat};

use crate::data::own_names;
use drigs_client::blob::{self, Attributes, Dir, Kind, Stamp};

/// The files, directories and symbolic links, by their relative paths.
pub type Listing = BTreeMap<PathBuf, Version>;

/// The default value stands for a deleted path. Times are in nanoseconds since the Unix epoch.
#[derive(Clone, Debug, Default)]
pub struct Version {
    pub inode: u64,
    pub size: u64,
    pub modified: i64,
    /// See [`Stamp::changed`].
    pub changed: i64,
    pub target: Option<Box<Path>>,
    /// Whether a node of a gang was given it, and has left it as it was.
    pub is_kept: bool,
    mode: u32,
    has_other_names: bool,
    holes: u64,
}

/// Lists the sorted `paths` of `dir` and all below them, except DRIGS's temporary files. The empty path is the directory itself.
pub fn list(dir: &Dir, paths: &[PathBuf]) -> blob::Result<Listing> {
    let mut found = Vec::new();
    for path in paths {
        let (parent, name) = (path.with_file_name("."), path.file_name().unwrap_or(".".as_ref()));
        let parent = dir.open_dir(parent).map_err(|it| blob::Error::reading(path, it))?;
        visit(&parent, name, path.clone(), &mut found)?;
    }
    Ok(found.into_iter().collect())
}

fn visit(
    parent: &Dir,
    name: &OsStr,
    path: PathBuf,
    found: &mut Vec<(PathBuf, Version)>,
) -> blob::Result<()> {
    let mut read = || -> io::Result<Option<(Dir, Vec<_>)>> {
        let mut version = Version::of(&statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?);
        match version.file_type() {
            FileType::Symlink => version.target = Some(parent.read_link_contents(name)?.into()),
            FileType::Directory | FileType::RegularFile => {}
            _ => return Ok(None),
        }
        let is_dir = version.is_dir();
        found.push((path.clone(), version));
        if !is_dir {
            return Ok(None);
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = Dir::from_std_file(openat(parent, name, flags, Mode::empty())?.into());
        let names = dir.entries()?.map(|it| Ok(it?.file_name())).collect::<io::Result<_>>()?;
        Ok(Some((dir, names)))
    };
    let (dir, mut names) = match read() {
        Ok(Some(children)) => children,
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(blob::Error::reading(&path, error));
        }
        Ok(None) | Err(_) => return Ok(()),
    };
    blob::relative_path(&path)?;
    names.retain(|it| !it.as_bytes().starts_with(b".") || !own_names::is_temporary(it));
    names.sort_unstable();
    names.iter().try_for_each(|name| visit(&dir, name, path.join(name), found))
}

/// Returns the part of `listing` at and below `dir`.
pub fn below<'a>(
    listing: &'a Listing,
    dir: &'a Path,
) -> impl Iterator<Item = (&'a PathBuf, &'a Version)> {
    listing.range(dir.to_owned()..).take_while(move |it| it.0.starts_with(dir))
}

/// Opens a file for reading, without blocking if it is a FIFO.
pub fn open(dir: &Dir, path: &Path) -> io::Result<File> {
    Ok(dir
        .open_with(path, OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK))?
        .into_std())
}

impl Version {
    #[allow(clippy::useless_conversion, reason = "the types of `Stat` differ between processors")]
    pub fn of(stat: &Stat) -> Version {
        let time =
            |seconds: i64, nanos| seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
        let size = stat.st_size.unsigned_abs();
        Version {
            inode: stat.st_ino,
            size,
            modified: time(stat.st_mtime, stat.st_mtime_nsec as i64),
            changed: time(stat.st_ctime, stat.st_ctime_nsec as i64),
            target: None,
            is_kept: false,
            mode: stat.st_mode,
            has_other_names: stat.st_nlink > 1,
            holes: size.saturating_sub(stat.st_blocks.unsigned_abs() * 512),
        }
    }

    /// Returns a deletion from a directory that last changed at this time.
    pub fn deletion(changed: i64) -> Version {
        Version { changed, ..Version::default() }
    }

    pub fn is_file(&self) -> bool {
        self.file_type() == FileType::RegularFile
    }

    pub fn is_dir(&self) -> bool {
        self.file_type() == FileType::Directory
    }

    /// Returns `None` for a deletion.
    pub fn entry(&self, path: &Path) -> Option<blob::Entry> {
        let kind = match &self.target {
            Some(target) => Kind::Symlink { target: target.to_path_buf() },
            None if self.is_dir() => Kind::Directory,
            None if self.is_file() => {
                Kind::File { size: self.size, executable: self.mode & 0o100 != 0 }
            }
            None => return None,
        };
        let Version { modified, holes, .. } = *self;
        let inode = if self.has_other_names && self.is_file() { self.inode } else { 0 };
        let attributes =
            Attributes { modified, mode: self.mode & 0o777, inode, holes, ..Attributes::default() };
        Some(blob::Entry { path: path.to_owned(), kind, attributes: Some(attributes) })
    }

    pub fn stamp(&self) -> Stamp {
        let time = |it: i64| UNIX_EPOCH + Duration::from_nanos(it.max(0).unsigned_abs());
        Stamp {
            device: 0,
            inode: self.inode,
            modified: time(self.modified),
            changed: time(self.changed),
        }
    }

    /// Whether a change after the time `at` gives another version. File times advance in ticks, or in seconds on some file systems.
    pub fn is_settled(&self, at: i64) -> bool {
        let tick = if self.changed % 1_000_000_000 == 0 { 2_000_000_000 } else { 20_000_000 };
        self.changed + tick <= at
    }

    fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }
}

/// A file's holes do not count, because they also change when the kernel writes it to the disk.
impl PartialEq for Version {
    fn eq(&self, other: &Version) -> bool {
        let key = |it: &Version| (it.inode, it.size, it.modified, it.changed, it.mode);
        key(self) == key(other)
    }
}
