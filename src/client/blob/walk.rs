//! Reads a directory recursively for a file transfer. Never reads outside it, even while another process changes it.

use std::{
    ffi::OsString,
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use cap_std::{ambient_authority, fs::Dir};
use rustix::fs::{Mode, OFlags};

use super::entry::{Attributes, Entry, Kind, Limits, Sink, Validator, relative_path, unix_nanos};
use super::error::{Error, Result};
use super::links::{Requested, Root, skipped_link};

/// Maximum number of messages that a directory walk keeps for each kind of problem, such as unreadable files.
const MAX_MESSAGES: usize = 20;

#[derive(Clone, Copy, Debug, Default)]
pub struct WalkOptions {
    pub limits: Limits,
    /// Whether the transfer fails if a file or directory changes while it is being read. If false, each file is read up to the size
    /// that it had when it was opened, so a file may grow, but one that shrinks still causes an error.
    pub require_unchanged: bool,
}

/// The report of a directory walk: what it sent and what it left out. A problem with one file does not stop the others from being
/// sent.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Walked {
    /// The requested paths that do not exist.
    pub missing: Vec<PathBuf>,
    /// Messages about unreadable files and invalid paths.
    pub refused: Vec<String>,
    /// Messages about FIFOs, sockets and devices, and about links that [`walk`] leaves out.
    pub skipped: Vec<String>,
    /// Messages about files that changed while they were read, and were sent anyway.
    pub changed: Vec<String>,
    pub entries: u64,
}

/// Walks directories in sorted order, and adds their files to the destination of a transfer. Symbolic links are sent as links.
/// Unlike [`walk`], it sends no attributes, and refuses a link that is absolute or leaves the transfer.
pub struct Walker<'a> {
    sink: &'a mut dyn Sink,
    options: WalkOptions,
    validator: Validator,
    walked: Walked,
    /// Where the entries that [`walk`] is visiting are.
    origin: Option<(Root<'a>, Requested)>,
}

enum Opened {
    Directory(File, Metadata),
    File(File, Metadata),
    Symlink(PathBuf, SystemTime),
    Special,
}

/// Opens the directory that a transfer is confined to.
///
/// # Errors
/// The directory cannot be opened.
pub fn open_dir(path: &Path) -> Result<Dir> {
    Dir::open_ambient_dir(path, ambient_authority()).map_err(|error| {
        Error::io(format!("cannot open the directory `{}`", path.display()), error)
    })
}

/// Adds `paths`, which are relative to `root`, and everything below them to `sink`. Symbolic links in `paths` themselves are
/// followed. Other links are sent as relative links. A link of either kind that leaves `root` is skipped with a note.
///
/// # Errors
/// A limit is exceeded, a file changes or fails while it is read, or the sink fails.
pub fn walk<'a>(
    root: impl Into<Root<'a>>,
    paths: &[PathBuf],
    options: WalkOptions,
    sink: &mut dyn Sink,
) -> Result<Walked> {
    let root = root.into();
    let mut walker = Walker::new(options, sink);
    let mut found = Vec::new();
    for path in paths {
        match resolve(root, path) {
            Ok(Some(requested)) => found.push(requested),
            Ok(None) => {
                let message = format!(
                    "skipped `{}`: it points outside the directory being copied, through a symbolic link",
                    path.display()
                );
                note(&mut walker.walked.skipped, message);
            }
            Err(Error::NotFound(_)) => walker.walked.missing.push(path.clone()),
            Err(error) => note(&mut walker.walked.refused, error.to_string()),
        }
    }
    found.sort();
    found.dedup_by(|later, earlier| later.path.starts_with(&earlier.path));
    for requested in found {
        walker.origin = Some((root, requested.clone()));
        let Requested { path, real } = requested;
        let parent = Path::new(".").join(real.parent().unwrap_or(Path::new("")));
        let parent = root.dir.open_dir(parent).map_err(|error| Error::reading(&path, error))?;
        walker.visit(&parent, real.file_name().map_or(Path::new("."), Path::new), &path)?;
    }
    Ok(walker.finish())
}

impl Walked {
    /// Adds the problems and the entry count of another directory walk to this report.
    pub fn merge(&mut self, other: Walked) {
        self.missing.extend(other.missing);
        other.refused.into_iter().for_each(|it| note(&mut self.refused, it));
        other.skipped.into_iter().for_each(|it| note(&mut self.skipped, it));
        other.changed.into_iter().for_each(|it| note(&mut self.changed, it));
        self.entries += other.entries;
    }

    /// Checks that the directory walk left out nothing except what it [skips](Walked::skipped).
    ///
    /// # Errors
    /// A path is missing or was refused.
    pub fn check(&self) -> Result<()> {
        let missing =
            self.missing.iter().map(|path| format!("`{}` does not exist", path.display()));
        let message = missing.chain(self.refused.iter().cloned()).collect::<Vec<_>>().join("; ");
        match (self.missing.is_empty(), self.refused.is_empty()) {
            (true, true) => Ok(()),
            (false, true) => Err(Error::NotFound(message)),
            (_, false) => Err(Error::Refused(message)),
        }
    }
}

impl<'a> Walker<'a> {
    pub fn new(options: WalkOptions, sink: &'a mut dyn Sink) -> Walker<'a> {
        let validator = Validator::new(options.limits);
        Walker { sink, options, validator, walked: Walked::default(), origin: None }
    }

    /// Adds the entry `name` of the directory `parent` to the transfer, recursively. `path` is the name that it gets in the
    /// transfer.
    ///
    /// # Errors
    /// See [`walk`].
    pub fn visit(&mut self, parent: &Dir, name: &Path, path: &Path) -> Result<()> {
        if let Err(error) = relative_path(path) {
            note(&mut self.walked.refused, error.to_string());
            return Ok(());
        }
        let is_job = self.origin.is_some();
        let entry = |kind, it: &Metadata| Entry {
            attributes: is_job.then(|| Attributes::of(it)),
            ..Entry::new(path, kind)
        };
        match open(parent, name) {
            Ok(Opened::Directory(file, before)) => {
                if !path.as_os_str().is_empty() {
                    self.add(&entry(Kind::Directory, &before), &mut io::empty())?;
                }
                let dir = Dir::from_std_file(file);
                for name in self.list(&dir, path)? {
                    self.visit(&dir, Path::new(&name), &path.join(&name))?;
                }
                if self.options.require_unchanged {
                    self.check_unchanged(&dir.into_std_file(), &before, path)?;
                }
            }
            Ok(Opened::File(mut file, before)) => {
                let kind =
                    Kind::File { size: before.len(), executable: before.mode() & 0o100 != 0 };
                self.add(&entry(kind, &before), &mut file)?;
                self.check_unchanged(&file, &before, path)?;
            }
            Ok(Opened::Symlink(target, at)) => {
                let own =
                    Attributes { modified: unix_nanos(at), mode: 0o777, ..Attributes::default() };
                self.add_link(path, &target, is_job.then_some(own))?
            }
            Ok(Opened::Special) => {
                let message =
                    format!("skipped `{}`: it is a FIFO, socket or device", path.display());
                note(&mut self.walked.skipped, message);
            }
            Err(error) => self.report_unreadable(path, error)?,
        }
        Ok(())
    }

    pub fn finish(self) -> Walked {
        Walked { entries: self.validator.entries, ..self.walked }
    }

    /// Adds one entry as it is given, without reading the file system.
    pub fn add(&mut self, entry: &Entry, contents: &mut dyn io::Read) -> Result<()> {
        self.validator.check(entry)?;
        self.sink.add(entry, contents)
    }

    fn add_link(
        &mut self,
        path: &Path,
        target: &Path,
        attributes: Option<Attributes>,
    ) -> Result<()> {
        let link = |target| Entry { attributes, ..Entry::new(path, Kind::Symlink { target }) };
        let unchanged = link(target.to_owned());
        match (unchanged.link_destination(), &self.origin) {
            (Ok(_), _) => self.add(&unchanged, &mut io::empty())?,
            (Err(error), None) => note(&mut self.walked.refused, error.to_string()),
            (Err(_), Some((root, requested))) => {
                match root.relative_target(requested, path, target) {
                    Some(relative) => self.add(&link(relative), &mut io::empty())?,
                    None => note(&mut self.walked.skipped, skipped_link(path, target)),
                }
            }
        }
        Ok(())
    }

    /// Returns the sorted names in a directory. Stops early if they alone exceed the limit on entries.
    fn list(&mut self, dir: &Dir, path: &Path) -> Result<Vec<OsString>> {
        let (mut names, mut counter) = (Vec::new(), Validator::new(self.options.limits));
        match dir.entries() {
            Ok(entries) => {
                for entry in entries {
                    counter.count_entry()?;
                    names.push(entry.map_err(|error| Error::reading(path, error))?.file_name());
                }
            }
            Err(error) => self.report_unreadable(path, error)?,
        }
        names.sort_unstable();
        Ok(names)
    }

    fn check_unchanged(&mut self, file: &File, before: &Metadata, path: &Path) -> Result<()> {
        let after = file.metadata().map_err(|error| Error::reading(path, error))?;
        let version = |it: &Metadata| (it.len(), it.mtime(), it.mtime_nsec());
        if version(before) == version(&after) { Ok(()) } else { self.report_change(path) }
    }

    fn report_unreadable(&mut self, path: &Path, error: io::Error) -> Result<()> {
        if error.kind() == io::ErrorKind::NotFound {
            return self.report_change(path);
        }
        note(&mut self.walked.refused, Error::reading(path, error).to_string());
        Ok(())
    }

    fn report_change(&mut self, path: &Path) -> Result<()> {
        let error = Error::Changed(path.display().to_string());
        if self.options.require_unchanged {
            return Err(error);
        }
        note(&mut self.walked.changed, error.to_string());
        Ok(())
    }
}

/// Opens the direct child `name` of `parent`. Never follows a symbolic link or waits for a FIFO's writer.
pub(super) fn open_child(parent: &Dir, name: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?.into())
}

fn open(parent: &Dir, name: &Path) -> io::Result<Opened> {
    let metadata = parent.symlink_metadata(name)?;
    let kind = metadata.file_type();
    if kind.is_symlink() {
        return Ok(Opened::Symlink(
            parent.read_link_contents(name)?,
            metadata.modified()?.into_std(),
        ));
    }
    if !kind.is_dir() && !kind.is_file() {
        return Ok(Opened::Special);
    }
    let file = open_child(parent, name, OFlags::RDONLY)?;
    // The name may refer to something else by now, so the open file's type decides.
    Ok(match file.metadata()? {
        metadata if metadata.is_dir() => Opened::Directory(file, metadata),
        metadata if metadata.is_file() => Opened::File(file, metadata),
        _ => Opened::Special,
    })
}

/// Resolves a path that the user asked to copy. Returns `None` if it leaves `root` through a symbolic link.
fn resolve(root: Root<'_>, requested: &Path) -> Result<Option<Requested>> {
    let path = relative_path(requested)?;
    match root.resolve(&path) {
        Ok(real) => Ok(real.map(|real| Requested { path, real })),
        Err(error) => Err(match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                Error::NotFound(error.to_string())
            }
            _ => Error::reading(&path, error),
        }),
    }
}

/// Adds a message to a list of bounded length.
pub(super) fn note(messages: &mut Vec<String>, message: String) {
    if messages.len() < MAX_MESSAGES {
        messages.push(message);
    }
}
