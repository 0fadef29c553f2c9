//! Reads and writes tar archives.

use std::{
    cell::Cell,
    io::{self, Read, Write},
    time::{Duration, SystemTime},
};

use tar::EntryType;

use super::entry::{
    Attributes, Entry, Exact, Kind, Limits, Sink, Validator, relative_path, unix_nanos,
};
use super::error::{Error, Result};
use super::times::FileTimes;

/// Maximum size of one entry's headers. The `tar` crate keeps long names and extended headers in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// Writes the files of a transfer as a GNU tar archive. Without [`TarWriter::finish`] the archive has no end marker, so that a
/// failed transfer does not look complete.
pub struct TarWriter<'a> {
    builder: tar::Builder<Output<'a>>,
    mtime: u64,
}

/// The destination of a tar archive, wrapped so that it can be disconnected when a transfer fails. `tar::Builder` writes the
/// end-of-archive marker when it is dropped, which would make a truncated archive look complete.
struct Output<'a>(Option<&'a mut dyn Write>);

/// A reader that limits how many bytes the tar parser may read. It also reports end of file as an error: the parser stops at the
/// end-of-archive marker, so it reaches the end of the input only if the archive is truncated.
struct Input<'a> {
    reader: &'a mut dyn Read,
    budget: &'a Cell<u64>,
}

/// Reads an uncompressed tar archive, and passes its files, directories and symbolic links to the destination `sink`. Links that
/// point outside the archive are passed on too, for the destination to accept or reject.
///
/// # Errors
/// The archive is malformed or truncated, exceeds the limits, or has an unsafe path, a hard link or a special file.
pub fn read_tar(reader: &mut dyn Read, limits: Limits, sink: &mut dyn Sink) -> Result<()> {
    let budget = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(Input { reader, budget: &budget });
    let mut validator = Validator::new(limits);
    validator.allow_external_links = true;
    for member in archive.entries().map_err(malformed)? {
        let mut member = member.map_err(malformed)?;
        match to_entry(&mut member)? {
            Some(entry) => {
                validator.check(&entry)?;
                budget.set(entry.size());
                let mut contents = member.by_ref().take(entry.size());
                sink.add(&entry, &mut contents)?;
                io::copy(&mut contents, &mut io::sink()).map_err(malformed)?;
            }
            None => validator.count_entry()?,
        }
        budget.set(MAX_HEADER_BYTES);
    }
    Ok(())
}

/// Like [`read_tar`], for an upload: the sink gets no attributes, and the times of the files are returned.
///
/// # Errors
/// As for [`read_tar`].
pub fn read_tar_with_times(
    reader: &mut dyn Read,
    limits: Limits,
    sink: &mut dyn Sink,
) -> Result<FileTimes> {
    let mut times = FileTimes::default();
    let mut take_time = |entry: &Entry, contents: &mut dyn Read| {
        if let (Kind::File { .. }, Some(attributes)) = (&entry.kind, entry.attributes) {
            times.0.insert(entry.path.clone(), attributes.time());
        }
        sink.add(&Entry::new(&entry.path, entry.kind.clone()), contents)
    };
    read_tar(reader, limits, &mut take_time).map(|()| times)
}

impl<'a> TarWriter<'a> {
    pub fn new(out: &'a mut dyn Write) -> TarWriter<'a> {
        let mtime = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        TarWriter { builder: tar::Builder::new(Output(Some(out))), mtime }
    }

    /// Ends the archive and flushes it.
    ///
    /// # Errors
    /// Writing fails.
    pub fn finish(mut self) -> Result<()> {
        let finished = self.builder.finish().and_then(|()| self.builder.get_mut().flush());
        finished.map_err(|error| Error::io("cannot write the archive", error))
    }
}

impl Sink for TarWriter<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        let (entry_type, mode) = match entry.kind {
            Kind::Directory => (EntryType::Directory, 0o755),
            Kind::File { executable: true, .. } => (EntryType::Regular, 0o755),
            Kind::File { executable: false, .. } => (EntryType::Regular, 0o644),
            Kind::Symlink { .. } => (EntryType::Symlink, 0o777),
        };
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(entry_type);
        header.set_mode(entry.attributes.map_or(mode, |it| it.mode));
        header.set_uid(0);
        header.set_gid(0);
        let time =
            entry.attributes.map(|it| Duration::from_nanos(it.modified.max(0).unsigned_abs()));
        header.set_mtime(time.map_or(self.mtime, |it| it.as_secs()));
        header.set_size(entry.size());
        let path = &entry.path;
        let failed = |error| Error::io(format!("cannot archive `{}`", path.display()), error);
        if let Some(time) = time.filter(|it| it.subsec_nanos() > 0) {
            let exact = format!("{}.{:09}", time.as_secs(), time.subsec_nanos());
            self.builder.append_pax_extensions([("mtime", exact.as_bytes())]).map_err(failed)?;
        }
        let written = match &entry.kind {
            Kind::Symlink { target } => self.builder.append_link(&mut header, path, target),
            Kind::Directory | Kind::File { .. } => {
                self.builder.append_data(&mut header, path, Exact::new(entry, contents))
            }
        };
        written.map_err(failed)
    }
}

impl Drop for TarWriter<'_> {
    fn drop(&mut self) {
        self.builder.get_mut().0 = None;
    }
}

impl Write for Output<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.as_mut().map_or(Ok(data.len()), |out| out.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), |out| out.flush())
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let refuse = |message: &str| io::Error::other(Error::Refused(message.to_owned()));
        let len = self
            .reader
            .read(buffer)
            .map_err(|error| io::Error::other(Error::io("cannot read the archive", error)))?;
        if len == 0 && !buffer.is_empty() {
            return Err(refuse("the tar archive is truncated; send a complete, uncompressed one"));
        }
        let budget = self.budget.get().checked_sub(len as u64);
        self.budget.set(budget.ok_or_else(|| refuse("a tar header exceeds the limit of 1 MiB"))?);
        Ok(len)
    }
}

/// Converts a tar member to an `Entry`. Returns `None` for members that describe no file: the top directory and global headers.
fn to_entry(member: &mut tar::Entry<'_, Input<'_>>) -> Result<Option<Entry>> {
    let entry_type = member.header().entry_type();
    if entry_type == EntryType::XGlobalHeader {
        return Ok(None);
    }
    let path = relative_path(&member.path().map_err(malformed)?)?;
    let name = path.display();
    let mut extensions =
        member.pax_extensions().map_err(malformed)?.into_iter().flatten().flatten();
    if extensions.any(|extension| extension.key_bytes().starts_with(b"GNU.sparse.")) {
        return Err(Error::Refused(format!(
            "`{name}` is stored as a sparse file (pax format), which DRIGS cannot unpack; create the archive without --sparse"
        )));
    }
    let kind = match entry_type {
        EntryType::Directory if path.as_os_str().is_empty() => return Ok(None),
        EntryType::Directory => Kind::Directory,
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
            let executable = member.header().mode().is_ok_and(|mode| mode & 0o100 != 0);
            Kind::File { size: member.size(), executable }
        }
        EntryType::Symlink => {
            let target = member.link_name().map_err(malformed)?;
            Kind::Symlink { target: target.map(|it| it.into_owned()).unwrap_or_default() }
        }
        EntryType::Link => {
            return Err(Error::Refused(format!(
                "`{name}` is stored as a hard link, which DRIGS cannot unpack; create the archive with --hard-dereference"
            )));
        }
        _ => {
            return Err(Error::Refused(format!(
                "`{name}` is an unsupported kind of entry (not a file, directory or symbolic link); leave it out of the tar archive"
            )));
        }
    };
    // An archive does not say where a file has holes.
    let (mode, holes) = (member.header().mode().unwrap_or(0o644) & 0o777, member.size());
    let at = |it| Attributes { modified: unix_nanos(it), mode, holes, ..Attributes::default() };
    Ok(Some(Entry { path, kind, attributes: modified(member).map(at) }))
}

/// Returns a member's modification time. Only the pax format has fractions of a second.
fn modified(member: &mut tar::Entry<'_, Input<'_>>) -> Option<SystemTime> {
    let whole = member.header().mtime().ok().map(Duration::from_secs);
    let mut extensions = member.pax_extensions().ok()?.into_iter().flatten().flatten();
    let exact = extensions.find(|it| it.key_bytes() == b"mtime").and_then(|it| {
        let text = it.value().ok()?;
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let nanos = format!("{fraction:0<9.9}").parse().ok()?;
        Some(Duration::new(seconds.parse().ok()?, nanos))
    });
    SystemTime::UNIX_EPOCH.checked_add(exact.or(whole)?)
}

/// Replaces a tar parse error with a plain message. The `tar` crate's own messages quote raw header bytes, which do not help the
/// user.
fn malformed(error: io::Error) -> Error {
    let message = "the data is not a valid tar archive; send one without compression";
    error.downcast().unwrap_or_else(|_| Error::Refused(message.to_owned()))
}
