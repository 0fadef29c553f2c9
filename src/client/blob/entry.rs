//! The entries (files, directories and symbolic links) of a file transfer, and the rules that make them safe to extract.

use std::{
    collections::HashSet,
    ffi::OsString,
    fs::Metadata,
    hash::BuildHasher as _,
    io::{self, Read},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Component, Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use super::chunk_ref::ChunkRef;
use super::error::{Error, Result};
use super::layer::about::About;
use drigs_core::model::Bytes;

/// Maximum length of a path or link target in bytes: Linux's `PATH_MAX` without the terminator.
pub const MAX_PATH_LEN: usize = 4095;
/// Maximum number of components in a path. Each level needs open file descriptors during a transfer.
const MAX_DEPTH: usize = 128;
const COPY_BUFFER_SIZE: u64 = 256 << 10;

/// A file, directory or symbolic link. Parent directories need no entries of their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's path, relative to the transferred directory.
    pub path: PathBuf,
    pub kind: Kind,
    /// Without them, a new file gets the current time and the umask's permissions.
    pub attributes: Option<Attributes>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// In nanoseconds since the Unix epoch.
    pub modified: i64,
    pub mode: u32,
    /// The node that wrote it.
    pub node: u32,
    /// Whether an earlier attempt wrote it.
    pub is_inherited: bool,
    /// Shared by the hard links to one file of one node, and otherwise 0.
    pub inode: u64,
    /// How many of a file's bytes take no disk space, at most.
    pub holes: u64,
}

/// What a [layer](super::Layer) has besides its listing. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    /// The symbolic links whose targets a listing cannot have, with those targets.
    pub links: Vec<(OsString, OsString, Option<Attributes>)>,
    pub deleted: Vec<OsString>,
    pub about: About,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Directory,
    File { size: u64, executable: bool },
    Symlink { target: PathBuf },
}

/// The destination of a file transfer: a directory, a tar archive or an upload to the blob store.
pub trait Sink {
    /// Adds an entry. `contents` yields the bytes of a file, and nothing for other entries.
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()>;

    /// Ends an upload's current chunk, and returns the chunks since the previous call. Other sinks return `None`.
    fn end_chunk(&mut self) -> Result<Option<Vec<ChunkRef>>> {
        Ok(None)
    }

    /// Adds entries whose contents are the stored `chunks`, directly after [`end_chunk`](Self::end_chunk). A sink that is not an
    /// upload adds nothing and returns false.
    fn add_stored(&mut self, _entries: &[&Entry], _chunks: &[ChunkRef]) -> Result<bool> {
        Ok(false)
    }

    /// Gives an upload its description. Other sinks ignore it.
    fn describe(&mut self, _description: Description) {}
}

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub entries: u64,
    /// Maximum sum of the uncompressed file sizes, in bytes.
    pub size: u64,
}

/// Checks that the files of a transfer stay inside the destination directory, and within the limits on count and total size.
#[derive(Debug, Default)]
pub struct Validator {
    limits: Limits,
    pub(super) allow_external_links: bool,
    pub(super) entries: u64,
    pub(super) size: u64,
    /// Hashes of the paths of all symbolic links seen so far in the transfer. Storing the paths themselves could take gigabytes.
    links: HashSet<u64>,
}

impl Attributes {
    pub fn of(file: &Metadata) -> Attributes {
        Attributes {
            modified: file.modified().map_or(0, unix_nanos),
            mode: file.mode() & 0o777,
            holes: file.len().saturating_sub(file.blocks() * 512),
            ..Attributes::default()
        }
    }

    pub fn time(&self) -> SystemTime {
        let distance = Duration::from_nanos(self.modified.unsigned_abs());
        if self.modified < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
    }
}

/// Times outside the years 1678 to 2262 are moved to these limits.
pub fn unix_nanos(at: SystemTime) -> i64 {
    let nanos = |it: Duration| i64::try_from(it.as_nanos()).unwrap_or(i64::MAX);
    at.duration_since(UNIX_EPOCH).map_or_else(|it| -nanos(it.duration()), nanos)
}

impl Description {
    /// Whether a listing can have `entry`. If not, the description gets it.
    pub fn admit(&mut self, entry: &Entry) -> bool {
        let Kind::Symlink { target } = &entry.kind else { return true };
        let is_outside = entry.link_destination().is_err();
        self.links.extend(
            is_outside.then(|| (entry.path.clone().into(), target.into(), entry.attributes)),
        );
        !is_outside
    }
}

impl Entry {
    pub fn new(path: impl Into<PathBuf>, kind: Kind) -> Entry {
        Entry { path: path.into(), kind, attributes: None }
    }

    pub fn at(&self, path: impl Into<PathBuf>) -> Entry {
        Entry { path: path.into(), kind: self.kind.clone(), attributes: self.attributes }
    }

    /// Returns the size of a file, and 0 for other entries.
    pub fn size(&self) -> u64 {
        match self.kind {
            Kind::File { size, .. } => size,
            Kind::Directory | Kind::Symlink { .. } => 0,
        }
    }

    /// Returns the path that a symbolic link points to, relative to the transferred directory, or `None` for other entries.
    ///
    /// # Errors
    /// The link may leave the directory. `..` is allowed only at the start of a target, because the meaning of `a/..` depends on
    /// whether `a` is another link.
    pub fn link_destination(&self) -> Result<Option<PathBuf>> {
        let Kind::Symlink { target } = &self.kind else { return Ok(None) };
        let mut destination = self.path.parent().unwrap_or(Path::new("")).to_owned();
        let mut has_descended = false;
        let is_inside = target.components().all(|component| match component {
            Component::CurDir => true,
            Component::ParentDir => !has_descended && destination.pop(),
            Component::Normal(name) => {
                has_descended = true;
                destination.push(name);
                true
            }
            Component::RootDir | Component::Prefix(_) => false,
        });
        if is_inside {
            return Ok(Some(destination));
        }
        Err(Error::Refused(format!(
            "the symbolic link `{}` -> `{}` points outside the directory being copied; replace the link with a copy (`cp -rL`), or with a relative link that stays inside",
            self.path.display(),
            target.display()
        )))
    }
}

impl Limits {
    pub fn with_size(size: u64) -> Limits {
        Limits { size, ..Limits::default() }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { entries: 2_000_000, size: 512 << 30 }
    }
}

impl Validator {
    pub fn new(limits: Limits) -> Validator {
        Validator { limits, ..Validator::default() }
    }

    /// Checks the next file, directory or link of the transfer, and counts it toward the limits.
    ///
    /// # Errors
    /// The entry is unsafe, or exceeds a limit.
    pub fn check(&mut self, entry: &Entry) -> Result<()> {
        let path = &entry.path;
        if path.as_os_str().is_empty() || relative_path(path)?.as_os_str() != path.as_os_str() {
            return Err(Error::Refused(format!("`{}` is not a valid file name", path.display())));
        }
        let is_link = |path: &&Path| self.links.contains(&self.links.hasher().hash_one(path));
        if !self.links.is_empty()
            && let Some(link) = path.ancestors().skip(1).find(is_link)
        {
            return Err(Error::Refused(format!(
                "`{}` is below the symbolic link `{}`; exclude either that path or the link",
                path.display(),
                link.display()
            )));
        }
        if let Kind::Symlink { target } = &entry.kind {
            let target = target.as_os_str().as_bytes();
            if target.is_empty() || target.len() > MAX_PATH_LEN || target.contains(&0) {
                let message = format!("the symbolic link `{}` has no valid target", path.display());
                return Err(Error::Refused(message));
            }
            if !self.allow_external_links {
                entry.link_destination()?;
            }
            self.links.insert(self.links.hasher().hash_one(path));
        }
        self.size = self.size.saturating_add(entry.size());
        if self.size > self.limits.size {
            return Err(Error::Refused(format!(
                "the files exceed the limit of {} in total after adding `{}` (file size {}); leave out large files",
                Bytes(self.limits.size),
                path.display(),
                Bytes(entry.size())
            )));
        }
        self.count_entry()
    }

    pub(super) fn count_entry(&mut self) -> Result<()> {
        self.entries += 1;
        if self.entries > self.limits.entries {
            return Err(Error::Refused(format!(
                "there are more files and directories than the limit of {}; put small files into an archive",
                self.limits.entries
            )));
        }
        Ok(())
    }
}

/// Normalizes a path inside a transferred directory. The directory itself is the empty path.
///
/// # Errors
/// The path is absolute, contains `..` or NUL, or is too long.
pub fn relative_path(path: &Path) -> Result<PathBuf> {
    let name = path.to_string_lossy();
    let bytes = path.as_os_str().as_bytes();
    if bytes.len() > MAX_PATH_LEN || path.components().count() > MAX_DEPTH {
        return Err(Error::Refused(format!(
            "`{name:.200}` exceeds the path limit of {MAX_PATH_LEN} bytes or {MAX_DEPTH} directory levels; shorten the path"
        )));
    }
    if bytes.contains(&0) {
        return Err(Error::Refused(format!("`{name:.200}` contains a NUL byte")));
    }
    let mut normalized = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::Normal(name) => normalized.push(name),
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => {
                return Err(Error::Refused(format!(
                    "`{name:.200}` points outside the directory being copied; use a relative path without `..`"
                )));
            }
        }
    }
    Ok(normalized)
}

/// Copies the bytes of the file `entry` from `contents` to `write`, in pieces. Copies exactly the size that `entry` declares.
///
/// # Errors
/// Reading or writing fails, or `contents` ends early.
pub fn copy_contents(
    entry: &Entry,
    contents: &mut dyn Read,
    write: &mut dyn FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let mut contents = Exact::new(entry, contents);
    let mut buffer = vec![0; entry.size().min(COPY_BUFFER_SIZE) as usize];
    loop {
        match contents.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(len) => write(&buffer[..len])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(Error::reading(&entry.path, error)),
        }
    }
}

/// A reader that yields exactly the declared size of a transferred file, and fails if the file has become shorter.
pub(super) struct Exact<'a> {
    path: &'a Path,
    contents: io::Take<&'a mut dyn Read>,
}

impl<'a> Exact<'a> {
    pub fn new(entry: &'a Entry, contents: &'a mut dyn Read) -> Exact<'a> {
        Exact { path: &entry.path, contents: Read::take(contents, entry.size()) }
    }
}

impl Read for Exact<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.contents.read(buffer)?;
        if len == 0 && !buffer.is_empty() && self.contents.limit() > 0 {
            return Err(io::Error::other(Error::Changed(self.path.display().to_string())));
        }
        Ok(len)
    }
}
