//! The protocol that copies files of a job's working directory over a stream.
//!
//! The worker sends frames of the form `type:u8 length:u32be payload`. The data frames together hold a tar archive. One last frame
//! holds the outcome as JSON, and can interrupt the archive to report an error.

use std::{
    collections::BTreeSet,
    io::{self, BufWriter, Read, Write},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::archive::{TarWriter, read_tar};
use super::entry::{Entry, Kind, Limits, Sink};
use super::error::{Error, Result};
use super::links::Root;
use super::walk::{WalkOptions, Walked, walk};
use crate::api::{ApiError, ErrorKind};

const DATA: u8 = 0;
const OUTCOME: u8 = 1;
const DATA_FRAME_SIZE: usize = 128 << 10;
const MAX_OUTCOME_SIZE: u64 = 4 << 20;

/// The unchanged copies of other nodes' files, which a node does not send because they may be outdated.
#[derive(Debug, Default)]
pub struct Omissions {
    pub files: BTreeSet<PathBuf>,
    /// A warning for the receiver of any file.
    pub note: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Done { refused: Vec<String>, skipped: Vec<String>, changed: Vec<String> },
    NotFound(String),
    Failed(String),
}

struct FrameWriter<'a>(&'a mut dyn Write);

struct FrameReader<'a> {
    /// The input stream, wrapped so that reads stop at the end of the current protocol frame.
    input: io::Take<&'a mut dyn Read>,
    walked: Option<Walked>,
}

/// Sends the file or directory at `path` in `root`. Problems with the files are reported to the receiver.
///
/// # Errors
/// Writing to the stream fails.
pub fn serve_files(
    root: Root<'_>,
    path: &Path,
    omissions: Omissions,
    out: &mut dyn Write,
) -> io::Result<()> {
    let outcome = match send_archive(root, path, omissions, out) {
        Ok(Walked { refused, skipped, changed, .. }) => Outcome::Done { refused, skipped, changed },
        Err(Error::NotFound(message)) => Outcome::NotFound(message),
        Err(error) => Outcome::Failed(error.to_string()),
    };
    write_frame(out, OUTCOME, &serde_json::to_vec(&outcome)?)?;
    out.flush()
}

/// Receives the files that [`serve_files`] sends, and adds them to `sink`. Returns the sender's messages about files that were left
/// out or changed while they were read.
///
/// # Errors
/// The sender reports an error, the stream ends early, or the sink fails.
pub fn receive_files(input: &mut dyn Read, sink: &mut dyn Sink) -> Result<Walked> {
    let mut frames = FrameReader { input: Read::take(input, 0), walked: None };
    read_tar(&mut frames, Limits::default(), sink)?;
    io::copy(&mut frames.by_ref().take(DATA_FRAME_SIZE as u64), &mut io::sink())
        .map_err(|error| Error::io("cannot read the job's files from the worker", error))?;
    frames.walked.ok_or_else(interrupted)
}

fn send_archive(
    root: Root<'_>,
    path: &Path,
    omissions: Omissions,
    out: &mut dyn Write,
) -> Result<Walked> {
    let mut frames = BufWriter::with_capacity(DATA_FRAME_SIZE, FrameWriter(out));
    let mut archive = TarWriter::new(&mut frames);
    let mut is_empty = true;
    let mut filter = |entry: &Entry, contents: &mut dyn Read| {
        if entry.kind != Kind::Directory && omissions.files.contains(&entry.path) {
            return Ok(());
        }
        is_empty = false;
        archive.add(entry, contents)
    };
    let mut walked = walk(root, &[path.to_owned()], WalkOptions::default(), &mut filter)?;
    if walked.entries > 0 && is_empty {
        return Err(Error::NotFound(format!(
            "this node's `{}` is only a restored copy of another node's file; read that node, or the checkpoint with --checkpoint",
            path.display()
        )));
    }
    if walked.entries == 0 {
        walked.check()?;
        if !walked.skipped.is_empty() {
            return Err(Error::Refused(walked.skipped.join("; ")));
        }
    }
    archive.finish()?;
    walked.skipped.extend(omissions.note);
    Ok(walked)
}

fn write_frame(out: &mut dyn Write, kind: u8, payload: &[u8]) -> io::Result<()> {
    out.write_all(&[&[kind][..], &(payload.len() as u32).to_be_bytes(), payload].concat())
}

fn interrupted() -> Error {
    let message = "the worker stopped sending before the copy was complete; retry";
    ApiError::new(ErrorKind::Unavailable, message).into()
}

impl Write for FrameWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = data.len().min(DATA_FRAME_SIZE);
        write_frame(self.0, DATA, &data[..len]).map(|()| len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl FrameReader<'_> {
    fn start_frame(&mut self) -> Result<()> {
        let mut header = [0; 5];
        let read = self.input.get_mut().read_exact(&mut header);
        read.map_err(|error| error.downcast::<Error>().unwrap_or_else(|_| interrupted()))?;
        let [kind, len @ ..] = header;
        self.input.set_limit(u32::from_be_bytes(len).into());
        if kind == DATA {
            return Ok(());
        }
        let payload = self.input.by_ref().take(MAX_OUTCOME_SIZE);
        match serde_json::from_reader(payload).map_err(|_| interrupted())? {
            Outcome::Done { refused, skipped, changed } => {
                self.walked = Some(Walked { refused, skipped, changed, ..Walked::default() });
                Ok(())
            }
            Outcome::NotFound(message) => Err(Error::NotFound(message)),
            Outcome::Failed(message) => Err(Error::Refused(message)),
        }
    }
}

impl Read for FrameReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.walked.is_none() && self.input.limit() == 0 {
            self.start_frame().map_err(io::Error::other)?;
        }
        if self.walked.is_some() || buffer.is_empty() {
            return Ok(0);
        }
        match self.input.read(buffer)? {
            0 => Err(io::Error::other(interrupted())),
            len => Ok(len),
        }
    }
}
