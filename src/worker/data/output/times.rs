//! Timestamps for job output. A sidecar file maps output offsets to times, so the output itself stays unmodified.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use crate::data::attempt_dir::create_private;
use crate::system::clock::{BootTime, wall_clock};
use drigs_client::api::Printed;
use drigs_core::model::{Millis, Timestamp};

/// One timestamp in a job's output: the job had printed `end` bytes by the time `at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    end: u64,
    at: Timestamp,
}

/// Records when a job printed its output. Writes pairs of byte offset and time to a `.times` file next to the output file.
#[derive(Debug)]
pub struct Times {
    path: PathBuf,
    /// How many bytes the job had printed when the last timestamp was saved.
    marked: u64,
    count: usize,
    /// The earliest time at which the next timestamp may be written to the `.times` file. The first is written no sooner than one
    /// second after the job starts. A shorter job thus needs no such file, and all its output gets the time of its exit.
    next: BootTime,
    interval: Millis,
}

const SUFFIX: &str = "times";
const MARK_BYTES: usize = 16;
const INTERVAL: Millis = Millis::from_secs(1);
/// Maximum number of timestamps per output file. At this count, every other one is dropped, and new ones are written half as
/// often.
const MAX_MARKS: usize = 32 << 10;

impl Times {
    pub fn new(output: &Path, now: BootTime) -> Times {
        Times {
            path: output.with_extension(SUFFIX),
            marked: 0,
            count: 0,
            next: now + INTERVAL,
            interval: INTERVAL,
        }
    }

    /// Saves a timestamp which says that the job's output reached `end` bytes at time `grown_at`. Skips it if the previous
    /// timestamp is too recent. A write error loses only timestamps, not output.
    pub fn record(&mut self, now: BootTime, end: u64, grown_at: BootTime) {
        if end < self.marked {
            // The job has truncated its output.
            (self.marked, self.count) = (0, 0);
            let _ = fs::remove_file(&self.path);
        }
        if end == self.marked || now < self.next {
            return;
        }
        let at = Timestamp(wall_clock().0.saturating_sub(now.since(grown_at).0));
        (self.marked, self.next) = (end, now + self.interval);
        let _ = self.add(Mark { end, at });
    }

    fn add(&mut self, mark: Mark) -> io::Result<()> {
        if self.count >= MAX_MARKS {
            let every_second = read(&self.path).into_iter().skip(1).step_by(2);
            let kept: Vec<u8> = every_second.flat_map(Mark::to_bytes).collect();
            let temp = self.path.with_extension("draft");
            create_private(&temp)?.write_all(&kept)?;
            fs::rename(&temp, &self.path)?;
            self.count = kept.len() / MARK_BYTES;
            self.interval = self.interval + self.interval;
        }
        let mut options = OpenOptions::new();
        options.append(true).create(true).mode(0o600);
        options.open(&self.path)?.write_all(&mark.to_bytes())?;
        self.count += 1;
        Ok(())
    }
}

impl Mark {
    fn to_bytes(self) -> [u8; MARK_BYTES] {
        let mut bytes = [0; MARK_BYTES];
        bytes[..8].copy_from_slice(&self.end.to_le_bytes());
        bytes[8..].copy_from_slice(&self.at.0.to_le_bytes());
        bytes
    }
}

fn read(path: &Path) -> Vec<Mark> {
    let bytes = fs::read(path).unwrap_or_default();
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    let mark = |bytes: &[u8]| Mark { end: number(&bytes[..8]), at: Timestamp(number(&bytes[8..])) };
    bytes.chunks_exact(MARK_BYTES).map(mark).collect()
}

/// Returns when each piece of a byte range of the job's output was printed. Bytes after the last recorded timestamp get the given
/// fallback time.
pub fn of(output: &Path, begin: u64, end: u64, otherwise: Timestamp) -> Vec<Printed> {
    let marks = read(&output.with_extension(SUFFIX));
    let first = marks.partition_point(|mark| mark.end <= begin);
    let mut times = Vec::new();
    let mut from = begin;
    for mark in &marks[first..] {
        times.push(Printed { from, at: mark.at });
        from = mark.end;
        if from >= end {
            return times;
        }
    }
    if from < end {
        times.push(Printed { from, at: otherwise });
    }
    times
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const LATER: Timestamp = Timestamp(u64::MAX);

    fn offsets(output: &Path, begin: u64, end: u64) -> Vec<(u64, bool)> {
        let times = of(output, begin, end, LATER);
        times.iter().map(|printed| (printed.from, printed.at == LATER)).collect()
    }

    #[test]
    fn a_timestamp_covers_the_output_since_the_previous_one() {
        let root = TempDir::new().unwrap();
        let output = root.path().join("output-3");
        let began = BootTime::now();
        let mut times = Times::new(&output, began);
        let mut record = |second: u64, end| {
            let now = began + Millis::from_secs(second);
            times.record(now, end, now);
        };
        record(0, 10);
        assert_eq!(offsets(&output, 0, 10), [(0, true)], "the fallback time applies");
        record(1, 20);
        record(2, 20);
        record(3, 50);
        assert_eq!(offsets(&output, 0, 60), [(0, false), (20, false), (50, true)]);
        assert_eq!(offsets(&output, 20, 50), [(20, false)]);
        assert_eq!(offsets(&output, 15, 21), [(15, false), (20, false)]);
        record(5, 7);
        assert_eq!(offsets(&output, 0, 7), [(0, false)], "truncation resets the timestamps");
    }

    #[test]
    fn timestamps_of_long_jobs_are_downsampled() {
        let root = TempDir::new().unwrap();
        let output = root.path().join("output");
        let began = BootTime::now();
        let mut times = Times::new(&output, began);
        for second in 1..=MAX_MARKS as u64 + 100 {
            let now = began + Millis::from_secs(second);
            times.record(now, second, now);
        }
        let kept = read(&output.with_extension(SUFFIX));
        assert!(kept.len() < MAX_MARKS && kept.is_sorted_by_key(|mark| mark.end));
        assert_eq!((kept.len(), times.interval), (times.count, Millis::from_secs(2)));
    }
}
