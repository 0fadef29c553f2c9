//! Writes a job's [output file](crate::data::output). The job prints to a pipe, which its shim copies to the file.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::fd::{AsFd, BorrowedFd},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::PathBuf,
    rc::Rc,
    time::{Duration, Instant},
};

use rustix::{
    event::PollFd,
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

use super::{capture::Capture, mask::Masker, relay::spool::Spool, stdio::OutputFile};
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::data::output::{DROPPED, HEAD};
use crate::system::{clock::BootTime, space::Allowance};
use crate::{data::output::times::Times, system::pipe};
use drigs_core::model::Bytes;

/// Maximum interval between checks of a job's limits, such as its output size.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of bytes in each of the two copies that are made when a job's log exceeds `--log-limit`. One copy saves the log's
/// beginning in a separate file. The other preserves the newest output if the log file has to be truncated.
const MAX_SAVED_BYTES: u64 = 8 << 20;
/// Maximum output buffered in memory while the disk is full.
const MAX_UNWRITTEN_BYTES: usize = 4 << 20;
/// Root writes this much at the start and at the end of the output even on a full disk, so that the job's error can be read.
const EXEMPT_BYTES: usize = 64 << 10;

/// Writes a job's output file and enforces its size limit.
#[derive(Debug)]
pub struct Output {
    path: PathBuf,
    file: File,
    /// The readers of the job's output pipes. The first reads stdout, and normally stderr too. If stderr is redirected to its own
    /// file, a second one reads stderr.
    captures: Vec<Capture>,
    /// Bytes read from the pipe but not yet written to the file.
    unwritten: Vec<u8>,
    /// Bytes of job output that were discarded because the file could not be written and the memory buffer was full.
    lost: u64,
    allowance: Allowance,
    limit: u64,
    has_holes: bool,
    /// Bytes of old output that were dropped by punching a hole at the start of the file.
    dropped: u64,
    last_size: u64,
    /// The time of the job's most recent output.
    pub grown_at: BootTime,
    times: Times,
    /// Position of the file's first byte within the job's whole output. Nonzero once truncation has dropped old output.
    base: u64,
}

impl Output {
    pub fn create(attempt: &AttemptDir, rank: Option<u32>, limit: u64) -> io::Result<Output> {
        let path = attempt.output_of(rank);
        let file =
            OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&path)?;
        let now = BootTime::now();
        let pipe = pipe::create(&path)?;
        Ok(Output {
            file,
            captures: vec![Capture::new(pipe)],
            unwritten: Vec::new(),
            lost: 0,
            allowance: Allowance(EXEMPT_BYTES as u64),
            limit,
            has_holes: true,
            dropped: 0,
            last_size: 0,
            grown_at: now,
            times: Times::new(&path, now),
            base: 0,
            path,
        })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns up to `max` bytes from the end of the output, and the output's length. Both include what a failing disk has not
    /// accepted yet.
    pub(super) fn last_bytes(&self, max: u64) -> io::Result<(Vec<u8>, u64)> {
        let end = self.file.metadata()?.len();
        let mut bytes = vec![0; end.min(max) as usize];
        let read = self.file.read_at(&mut bytes, end.saturating_sub(max))?;
        bytes.truncate(read);
        let unwritten = &self.unwritten;
        bytes.extend(&unwritten[unwritten.len().saturating_sub(max as usize)..]);
        bytes.drain(..bytes.len().saturating_sub(max as usize));
        Ok((bytes, end + unwritten.len() as u64))
    }

    pub fn pipe(&self) -> BorrowedFd<'_> {
        self.captures[0].pipe.as_fd()
    }

    /// Returns the pipe that is the job's stderr.
    pub(super) fn stderr_pipe(&self) -> BorrowedFd<'_> {
        self.captures[self.captures.len() - 1].pipe.as_fd()
    }

    /// Sets the user's file to which the job's stdout is copied from now on. The file also gets stderr, unless that has its own
    /// pipe.
    pub(super) fn copy_stdout_to(&mut self, file: Option<OutputFile>) {
        self.captures[0].file = file;
    }

    /// Separates the job's stderr from its stdout: creates a second pipe for stderr, whose contents are copied to the user's
    /// `file`.
    pub(super) fn separate_stderr(&mut self, file: Option<OutputFile>) -> io::Result<()> {
        let pipe = pipe::create(&self.path)?;
        self.captures.push(Capture { file, ..Capture::new(pipe) });
        Ok(())
    }

    /// Copies the job's output to `spool` too. With `separates_stderr`, that gets a pipe of its own if it has none.
    pub(super) fn relay_to(&mut self, spool: &Rc<Spool>, separates_stderr: bool) -> io::Result<()> {
        // A file that gets both streams needs them in one pipe.
        if separates_stderr && self.captures.len() == 1 && self.captures[0].file.is_none() {
            self.separate_stderr(None)?;
        }
        for (index, capture) in self.captures.iter_mut().enumerate() {
            capture.spool = Some((spool.clone(), index > 0));
        }
        Ok(())
    }

    /// Hides secrets in all output that is copied from now on.
    pub(super) fn mask(&mut self, masker: Option<&Masker>) {
        self.captures.iter_mut().for_each(|capture| capture.masker = masker.cloned());
    }

    /// Returns the file descriptors to poll to learn when [`copy_from_pipe`](Self::copy_from_pipe) has more of the job's output to
    /// move.
    pub(super) fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        self.captures.iter().flat_map(Capture::poll_fds)
    }

    /// Appends what is waiting in the pipe to the file. A full disk neither blocks nor fails the job.
    pub fn copy_from_pipe(&mut self) {
        let now = BootTime::now();
        self.flush();
        let before = self.unwritten.len();
        for capture in &mut self.captures {
            if capture.read_into(&mut self.unwritten) {
                self.grown_at = now;
            }
        }
        let capacity = if self.lost > 0 { before } else { MAX_UNWRITTEN_BYTES };
        self.lost += self.unwritten.len().saturating_sub(capacity) as u64;
        self.unwritten.truncate(capacity);
        self.flush();
        self.keep_to_limit(now);
    }

    /// Writes the job's last output, including bytes that were held back as the possible start of a secret. Then waits, at most
    /// until `deadline`, for the output files that the user chose to be fully written. The file for stderr ends with `last_lines`.
    pub(super) fn finish(&mut self, last_lines: &str, deadline: Instant) {
        let stderr = self.captures.len() - 1;
        for (index, capture) in self.captures.iter_mut().enumerate() {
            let last_lines = if index == stderr { last_lines } else { "" };
            capture.finish(&mut self.unwritten, last_lines, deadline);
        }
        self.flush();
        let excess = self.unwritten.len().saturating_sub(EXEMPT_BYTES);
        self.lost += self.unwritten.drain(..excess).len() as u64;
        self.allowance = Allowance(u64::MAX);
        self.flush();
    }

    fn flush(&mut self) {
        while !self.unwritten.is_empty() {
            // A nearly full disk may still have room for a part.
            let lengths = [usize::MAX, EXEMPT_BYTES].map(|it| self.unwritten.len().min(it));
            let allowed =
                lengths.into_iter().find(|it| self.allowance.take(&self.file, *it as u64).is_ok());
            let write = |length| self.file.write(&self.unwritten[..length]);
            let Some(Ok(written @ 1..)) = allowed.map(write) else { return };
            self.unwritten.drain(..written);
            if self.unwritten.is_empty() && self.lost > 0 {
                let lost = Bytes(std::mem::take(&mut self.lost));
                self.unwritten = format!(
                    "\ndrigs: {lost} of output lost: the worker's disk was full or failing\n"
                )
                .into_bytes();
            }
        }
    }

    /// Drops the job's oldest output if the stored output exceeds its size limit, and records when the output last grew. Returns
    /// how soon to call this function again.
    pub fn keep_to_limit(&mut self, now: BootTime) -> Duration {
        let Ok(size) = self.file.metadata().map(|metadata| metadata.len()) else {
            return CHECK_INTERVAL;
        };
        if size > self.last_size {
            self.grown_at = now;
        }
        self.times.record(now, self.base + size, self.grown_at);
        self.last_size = size;
        self.dropped = self.dropped.min(size);
        let is_whole = self.base + self.dropped == 0;
        let head = if is_whole { 0 } else { self.max_head_bytes() };
        if head + size - self.dropped > self.limit {
            if is_whole {
                // The limit holds even if the disk has no space for the head.
                let _ = self.save_head();
            }
            self.drop_oldest(size);
        }
        CHECK_INTERVAL
    }

    fn max_head_bytes(&self) -> u64 {
        (self.limit / 8).min(MAX_SAVED_BYTES)
    }

    fn save_head(&self) -> io::Result<()> {
        Allowance::default().take(&self.file, self.max_head_bytes())?;
        let mut head = vec![0; self.max_head_bytes() as usize];
        self.file.read_exact_at(&mut head, 0)?;
        let last_line_end = head.iter().rposition(|byte| *byte == b'\n');
        let length = last_line_end.filter(|at| *at >= head.len() / 2).unwrap_or(head.len());
        self.replace_sidecar(HEAD, &head[..length])
    }

    fn replace_sidecar(&self, extension: &str, contents: &[u8]) -> io::Result<()> {
        let temp = self.path.with_extension("draft");
        create_private(&temp)?.write_all(contents)?;
        fs::rename(temp, self.path.with_extension(extension))
    }

    /// Drops the oldest output. A disk error must not fail the job, so errors are ignored and the next check retries.
    fn drop_oldest(&mut self, size: u64) {
        if self.has_holes {
            match self.punch(size) {
                Ok(()) => return,
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => self.has_holes = false,
                Err(_) => return,
            }
        }
        let _ = self.truncate(size);
    }

    /// Frees the disk blocks of the oldest output in a file of `size` bytes. Keeps only three quarters of the size limit, so that
    /// this is rarely needed. Frees only whole blocks: a partial block would be filled with zeroes, which a reader could not tell
    /// from output.
    fn punch(&mut self, size: u64) -> Result<(), Errno> {
        let block = self.file.metadata().map_or(4096, |metadata| metadata.blksize().max(4096));
        let end = (size - self.limit / 4 * 3) / block * block;
        if end <= self.dropped {
            return Ok(());
        }
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&self.file, flags, self.dropped, end - self.dropped)?;
        self.dropped = end;
        Ok(())
    }

    /// Removes all but the newest bytes from the output file.
    ///
    /// The steps are: empty the file, record how many bytes were dropped, and write the newest bytes back. In that order, a
    /// concurrent reader may find an empty file and wait, but never reads data at a wrong offset.
    fn truncate(&mut self, size: u64) -> io::Result<()> {
        let kept = (self.limit / 2).min(MAX_SAVED_BYTES);
        let mut tail = vec![0; kept as usize];
        self.file.read_exact_at(&mut tail, size - kept)?;
        self.file.set_len(0)?;
        (self.dropped, self.last_size) = (0, kept);
        self.base += size - kept;
        self.replace_sidecar(DROPPED, self.base.to_string().as_bytes())?;
        self.file.write_all(&tail)
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::data::attempt_dir::DataDir;
    use crate::data::output::{read, read_with_head};
    use drigs_core::model::{AttemptId, JobId, TaskId};

    const BLOCK: usize = 4096;
    const LIMIT: u64 = 8 * BLOCK as u64;

    fn output() -> (TempDir, Output) {
        let root = TempDir::new().unwrap();
        let dir = DataDir::create(root.path()).unwrap();
        let attempt = AttemptId { task: TaskId { job: JobId(1), index: 0 }, number: 1 };
        fs::create_dir(dir.attempt(attempt).path()).unwrap();
        let output = Output::create(&dir.attempt(attempt), None, LIMIT).unwrap();
        (root, output)
    }

    fn attempt_of(output: &Output) -> AttemptDir {
        AttemptDir::at(output.path.with_file_name(""))
    }

    /// Writes `blocks`, filling block `n` with the `n`th letter of the alphabet.
    fn print(output: &Output, blocks: std::ops::Range<u8>) {
        for block in blocks {
            output.file().write_all(&[b'a' + block; BLOCK]).unwrap();
        }
    }

    fn read_letters(output: &Output, from: u64) -> (u64, String, u64) {
        let chunk = read(&attempt_of(output), from, 1 << 20).unwrap();
        assert!(!chunk.complete);
        let letters = chunk.bytes.iter().step_by(BLOCK).map(|byte| char::from(*byte)).collect();
        (chunk.offset / BLOCK as u64, letters, chunk.dropped_before / BLOCK as u64)
    }

    #[test]
    fn the_newest_part_is_kept_at_its_offset() {
        let (_root, mut output) = output();
        print(&output, 0..8);
        output.keep_to_limit(BootTime::now());
        assert_eq!(read_letters(&output, 0), (0, "abcdefgh".to_owned(), 0));
        print(&output, 8..10);
        output.keep_to_limit(BootTime::now());
        assert_eq!(read_letters(&output, 0), (4, "efghij".to_owned(), 4));
        assert_eq!(read_letters(&output, 9 * BLOCK as u64), (9, "j".to_owned(), 4));
        assert_eq!(read_letters(&output, 99 * BLOCK as u64), (10, String::new(), 4));
    }

    #[test]
    fn truncation_without_holes_preserves_offsets() {
        let (_root, mut output) = output();
        output.has_holes = false;
        for (begin, tail) in [(0, "ghij"), (10, "qrst")] {
            print(&output, begin..begin + 10);
            output.keep_to_limit(BootTime::now());
            let end = u64::from(begin) + 10;
            assert_eq!(read_letters(&output, 0), (end - 4, tail.to_owned(), end - 4));
        }
        print(&output, 20..22);
        output.keep_to_limit(BootTime::now());
        assert_eq!(read_letters(&output, 21 * BLOCK as u64), (21, "v".to_owned(), 16));
    }

    #[test]
    fn output_stays_readable_after_the_job_truncates_it() {
        let (_root, mut output) = output();
        print(&output, 0..10);
        output.keep_to_limit(BootTime::now());
        output.file.set_len(0).unwrap();
        print(&output, 0..1);
        output.keep_to_limit(BootTime::now());
        assert_eq!(read_letters(&output, 5), (0, "a".to_owned(), 0));
    }

    #[test]
    fn the_head_is_followed_by_a_notice_and_the_tail() {
        for (has_holes, omitted, tail) in [(true, "52K", "opqrst"), (false, "60K", "qrst")] {
            let (_root, mut output) = output();
            output.has_holes = has_holes;
            for blocks in [0..10, 10..20] {
                print(&output, blocks);
                output.keep_to_limit(BootTime::now());
            }
            let read =
                |offset| read_with_head(&attempt_of(&output), None, offset, 1 << 20).unwrap();
            assert_eq!(read(0).bytes, [b'a'; BLOCK]);
            let notice = read(BLOCK as u64);
            assert!(
                notice
                    .bytes
                    .starts_with(format!("\ndrigs: {omitted} of output omitted").as_bytes())
            );
            let rest = read(notice.offset + notice.bytes.len() as u64).bytes;
            assert_eq!(rest.into_iter().step_by(BLOCK).map(char::from).collect::<String>(), tail);
        }
    }

    #[test]
    fn output_is_buffered_while_the_disk_is_full() {
        let (_root, mut output) = output();
        output.limit = u64::MAX;
        let disk = std::mem::replace(&mut output.file, File::create("/dev/full").unwrap());
        for _ in 0..MAX_UNWRITTEN_BYTES / BLOCK + 2 {
            output.captures[0].pipe.write_all(&[b'a'; BLOCK]).unwrap();
            output.copy_from_pipe();
        }
        output.file = disk;
        output.captures[0].pipe.write_all(b"end").unwrap();
        output.copy_from_pipe();
        let text = fs::read_to_string(&output.path).unwrap();
        assert_eq!(
            &text[MAX_UNWRITTEN_BYTES - 1..],
            "a\ndrigs: 8K of output lost: the worker's disk was full or failing\nend"
        );
    }
}
