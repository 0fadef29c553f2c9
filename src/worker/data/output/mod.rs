//! Reads a job's output file.
//!
//! When the file exceeds its size limit, the shim frees the disk blocks of the oldest part ("punches a hole"), so offsets never
//! change. Before the first hole, the beginning of the output is saved as `output.head`.
//!
//! On a file system without sparse files, the file is truncated instead, and `output.dropped` holds the number of bytes removed.

pub(crate) mod tail;
pub mod times;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::{os::unix::fs::FileExt, path::Path};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::attempt_dir::{AttemptDir, Exit};
use drigs_core::model::Bytes;

/// Extension of the file that holds the number of bytes removed by truncation.
pub(crate) const DROPPED: &str = "dropped";
/// Extension of the file with the beginning of an output that exceeded its limit.
pub(crate) const HEAD: &str = "head";
/// Maximum number of tries to read a chunk of a job's log. A read is repeated if the log's writer erased that part meanwhile to
/// enforce `--log-limit`, because the data read may be zeroes. The result of the last try is used regardless.
const READ_TRIES: usize = 3;

/// A byte range read from an attempt's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// The offset within the job's whole output at which this chunk starts. It is greater than the requested offset if the
    /// requested part was deleted to enforce the log size limit.
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// The current end offset of the output.
    pub end: u64,
    /// The offset before which output has been deleted to enforce the log size limit.
    pub dropped_before: u64,
    /// The attempt has finished and this chunk reaches the end of its output.
    pub complete: bool,
}

/// Returns how many bytes were cut from the start of a job's output file to enforce its size limit. This happens only on file
/// systems without sparse files.
fn truncated_bytes(output: &Path) -> u64 {
    let count = fs::read_to_string(output.with_extension(DROPPED));
    count.ok().and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}

/// Reads up to `max` bytes of output from `offset`, or from the oldest retained byte. Does blocking I/O.
///
/// # Errors
/// The output file cannot be read. A missing file counts as empty.
pub fn read(attempt: &AttemptDir, offset: u64, max: usize) -> io::Result<Chunk> {
    read_of(attempt, None, offset, max)
}

/// Reads a chunk of the output of one rank of a distributed job. Otherwise like [`read`].
pub fn read_of(
    attempt: &AttemptDir,
    rank: Option<u32>,
    offset: u64,
    max: usize,
) -> io::Result<Chunk> {
    // Check for the exit first: if the attempt has finished, the size read afterwards is final.
    let finished = attempt.exit().is_some_and(|exit| Exit::is_final(&exit));
    let output = attempt.output_of(rank);
    let mut chunk = match File::open(&output) {
        Ok(file) => read_file(&file, truncated_bytes(&output), offset, max)?,
        Err(error) if error.kind() == ErrorKind::NotFound => Chunk { offset, ..Chunk::default() },
        Err(error) => return Err(error),
    };
    chunk.complete = finished && chunk.offset + chunk.bytes.len() as u64 >= chunk.end;
    Ok(chunk)
}

/// Reads a chunk of a job's output. If the middle of the output was dropped to enforce `--log-limit`, successive calls return the
/// saved beginning, then a notice about the gap, then the newest output.
///
/// The notice's offset is chosen so that it ends where the newest output begins. The caller can therefore always continue at the
/// end of the previous chunk.
pub fn read_with_head(
    attempt: &AttemptDir,
    rank: Option<u32>,
    offset: u64,
    max: usize,
) -> io::Result<Chunk> {
    let tail = read_of(attempt, rank, offset, max)?;
    if tail.offset <= offset {
        return Ok(tail);
    }
    let Ok(head) = File::open(attempt.output_of(rank).with_extension(HEAD)) else {
        return Ok(tail);
    };
    let mut bytes = vec![0; max];
    let read = head.read_at(&mut bytes, offset)?;
    bytes.truncate(read);
    let mut start = offset;
    if bytes.is_empty() {
        let omitted = Bytes(tail.offset - offset);
        bytes =
            format!("\ndrigs: {omitted} of output omitted here; see the worker's --log-limit\n")
                .into_bytes();
        start = tail.offset.saturating_sub(bytes.len() as u64).max(offset);
    }
    Ok(Chunk { offset: start, bytes, end: tail.end, dropped_before: 0, complete: false })
}

/// Reads up to `max` bytes at `offset`, counted from the start of everything the job has printed. `base` is the number of old
/// bytes that have been cut from the start of `file`.
fn read_file(file: &File, base: u64, offset: u64, max: usize) -> io::Result<Chunk> {
    let wanted = offset.saturating_sub(base);
    let mut tries = 0;
    loop {
        let size = file.metadata()?.len();
        let start = wanted.max(first_data(file, size)?).min(size);
        let length = (size - start).min(max as u64) as usize;
        let mut bytes = vec![0; length];
        let read = file.read_at(&mut bytes, start)?;
        bytes.truncate(read);
        // A hole punched during the read appears as zeroes, so check again.
        let dropped = first_data(file, size)?;
        tries += 1;
        if dropped <= start || tries == READ_TRIES {
            let (offset, end, dropped_before) = (base + start, base + size, base + dropped);
            return Ok(Chunk { offset, bytes, end, dropped_before, complete: false });
        }
    }
}

fn first_data(file: &File, size: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(0)) {
        Ok(offset) => Ok(offset.min(size)),
        Err(Errno::NXIO) => Ok(size),
        Err(Errno::INVAL) => Ok(0),
        Err(error) => Err(error.into()),
    }
}
