//! Interprets the `DEST` of `drigs cp` as `cp -r` would, and writes to it.

use std::{
    fs::{self, File},
    io::{self, BufWriter, IsTerminal as _, Read, Write as _},
    os::{fd::AsFd as _, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use tokio::runtime::Handle;

use crate::Failure;
use drigs_client::blob::{
    self, CopiedUpload, Dir, Entry, Error, Extractor, Kind, Limits, Placement, Sink as _, Sources,
    TarWriter, Walked,
};

pub struct Destination {
    output: Output,
    placement: Placement,
    is_array: bool,
    pub is_stdout: bool,
}

enum Output {
    Directory(Dir),
    /// Standard output, a FIFO or a device.
    Stream(File),
}

/// Wraps a reader, and counts the bytes that pass through it.
struct Counting<'a, T> {
    inner: T,
    bytes: &'a AtomicU64,
}

impl Destination {
    /// Interprets the destination argument of `drigs cp`, given the path being copied from the job (`source`). When copying from a
    /// whole job array, the destination is a directory that gets one subdirectory per task.
    ///
    /// # Errors
    /// Fails if neither `dest` nor its parent directory can be opened.
    pub fn new(dest: &Path, source: &str, is_array: bool) -> Result<Destination, Failure> {
        let failed = |error| Failure::cannot_write(dest, error);
        let file = PathBuf::from(Path::new(source).file_name().unwrap_or_default());
        let directory = if source.ends_with("/.") { PathBuf::new() } else { file.clone() };
        let mut placement = Placement { parent: PathBuf::new(), directory, file };
        let is_stdout = dest == Path::new("-") || dest == Path::new("/dev/stdout");
        let output = match fs::metadata(dest) {
            _ if is_stdout => Output::Stream(io::stdout().as_fd().try_clone_to_owned()?.into()),
            Ok(existing) if existing.is_dir() => Output::Directory(blob::open_dir(dest)?),
            Ok(existing) if !existing.is_file() => {
                Output::Stream(File::options().write(true).open(dest).map_err(failed)?)
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            Ok(_) | Err(_) => {
                let real = fs::canonicalize(dest).or_else(|_| std::path::absolute(dest));
                let real = real.map_err(failed)?;
                let (Some(parent), Some(name)) = (real.parent(), real.file_name()) else {
                    return Err(failed(io::ErrorKind::NotFound.into()));
                };
                placement.parent = name.into();
                if !is_array {
                    placement.directory.clear();
                    if !dest.as_os_str().as_bytes().ends_with(b"/") {
                        placement.file.clear();
                    }
                }
                Output::Directory(blob::open_dir(parent)?)
            }
        };
        Ok(Destination { output, placement, is_array, is_stdout })
    }

    pub fn is_stream(&self) -> bool {
        matches!(self.output, Output::Stream(_))
    }

    /// Writes the job's files from `sources` to this destination, and adds to `count` the size of the extracted files, or the number
    /// of files written to a stream. Local files are not replaced by an unchanged `upload`. Blocks the thread.
    pub fn write(
        self,
        sources: Sources,
        upload: Option<(CopiedUpload, Handle)>,
        count: &AtomicU64,
    ) -> blob::Result<Walked> {
        let mut extractor = match &self.output {
            Output::Directory(dir) => Extractor::new(dir, Limits::default())?,
            Output::Stream(out) => return write_stream(out, sources, &self.placement, count),
        };
        let mut replacing = Vec::new();
        let mut extract = |entry: &Entry, contents: &mut dyn Read| {
            if entry.kind != Kind::Directory && extractor.would_replace(&entry.path) {
                replacing.push(entry.path.clone());
            }
            extractor.add(entry, &mut Counting { inner: contents, bytes: count })
        };
        let mut report = sources.copy_to(&self.placement, &mut extract)?;
        if let Some((upload, runtime)) = upload {
            let layout = (&self.placement, self.is_array);
            let kept = runtime.block_on(upload.keep_edits(&extractor, &replacing, layout))?;
            report.refused.extend(
                kept.map(|it| format!("{it}. To replace local files anyway, add --overwrite")),
            );
        }
        extractor.finish()?;
        Ok(report)
    }
}

/// Writes the copied files to stdout, a FIFO or a device: a single file unchanged, and anything else as a tar archive.
fn write_stream(
    mut out: &File,
    sources: Sources,
    placement: &Placement,
    count: &AtomicU64,
) -> blob::Result<Walked> {
    let mut buffered = BufWriter::new(out);
    let mut archive = TarWriter::new(&mut buffered);
    // The first entry decides.
    let mut is_archive = None;
    let mut write = |entry: &Entry, contents: &mut dyn Read| {
        count.fetch_add(1, Relaxed);
        let is_file = entry.path == placement.file && entry.kind != Kind::Directory;
        if !*is_archive.get_or_insert(!is_file) {
            return blob::copy_contents(entry, contents, &mut |data| {
                out.write_all(data).map_err(|error| Error::io("cannot write output", error))
            });
        }
        if out.is_terminal() {
            let message = "a directory is written as a tar archive, which cannot go to a terminal; redirect standard output to a file, or pipe it to tar";
            return Err(Error::Refused(message.into()));
        }
        archive.add(entry, contents)
    };
    let report = sources.copy_to(placement, &mut write)?;
    if is_archive != Some(false) {
        archive.finish()?;
    }
    Ok(report)
}

impl<R: Read> Read for Counting<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.bytes.fetch_add(len as u64, Relaxed);
        Ok(len)
    }
}
