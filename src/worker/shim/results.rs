//! Follows the results file of a running job. The shim does this, because only it has the secrets to mask.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    time::{Duration, Instant, SystemTime},
};

use super::mask::Masker;
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::data::{curves, results, results_format::fit, settings::setup::JobDirs};
use drigs_core::model::{Collect as _, Results};

const POLL_INTERVAL: Duration = Duration::from_millis(1900);
/// Maximum time for one read while the job runs, during which the shim does nothing else.
const POLL_TIME: Duration = Duration::from_millis(200);
/// Maximum time for the read after the job's end.
const FINAL_TIME: Duration = Duration::from_secs(10);
/// The size of one read. A longer line is skipped.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// A file counts as rewritten if this many bytes before the read position have changed.
const OVERLAP_BYTES: usize = 4096;

pub struct Follower {
    masker: Option<Masker>,
    polled_at: Instant,
    /// The size and modification time of the file when it was last read to its end.
    version: Option<(u64, SystemTime)>,
    builder: curves::Builder,
    offset: u64,
    /// The last bytes before `offset`.
    overlap: Vec<u8>,
    latest: Option<Results>,
    has_saved: bool,
}

impl Follower {
    pub fn new(masker: Option<Masker>) -> Follower {
        Follower {
            masker,
            polled_at: Instant::now(),
            version: None,
            builder: curves::Builder::default(),
            offset: 0,
            overlap: Vec::new(),
            latest: None,
            has_saved: false,
        }
    }

    /// If a poll is due, saves the curves and returns the latest values. It also returns unchanged values, for an agent that has
    /// restarted. Problems are not reported, because the job may be writing the file.
    pub fn poll(&mut self, dirs: &JobDirs, dir: &AttemptDir) -> Option<Results> {
        if self.polled_at.elapsed() < POLL_INTERVAL {
            return None;
        }
        self.polled_at = Instant::now();
        let file = results::open(dirs).ok()?;
        let version = file.metadata().and_then(|it| Ok((it.len(), it.modified()?))).ok();
        if version != self.version {
            let is_read = self.read(&file, POLL_TIME, false).unwrap_or(false);
            let is_saved = self.save(dir, None).is_ok();
            self.version = version.filter(|_| is_read && is_saved);
            let mut found = match is_read && self.builder.objects > 1 {
                true => self.builder.latest(),
                false => Results { error: None, ..self.read_whole(dirs)? },
            };
            fit(&mut found);
            self.latest = Some(found).filter(|it| !it.values.is_empty()).or(self.latest.take());
        }
        self.latest.clone()
    }

    /// Saves the curves of a job that has ended, and returns its results, or `None` if it wrote no file.
    pub fn finish(&mut self, dirs: &JobDirs, dir: &AttemptDir) -> Option<Results> {
        let read = results::open(dirs).and_then(|file| self.read(&file, FINAL_TIME, true));
        let is_late = matches!(read, Ok(false));
        let problem = is_late.then(|| {
            format!("the curves end at line {}, because lines were written faster than they could be read; write fewer", self.builder.objects)
        });
        if let Err(error) = self.save(dir, problem) {
            let _ = dir.append_notice(&format!("cannot save the curves of the results: {error}"));
        }
        let has_all = matches!(read, Ok(true)) && !self.builder.is_incomplete;
        let mut found = match has_all && self.offset > results::MAX_FILE_BYTES {
            true => self.builder.latest(),
            false => self.read_whole(dirs)?,
        };
        fit(&mut found);
        Some(found)
    }

    fn read_whole(&self, dirs: &JobDirs) -> Option<Results> {
        let Results { values, error } = results::read(dirs)?;
        let mask = |text| mask(self.masker.as_ref(), text);
        Some(Results {
            values: values.into_iter().map(|(name, it)| (mask(name), mask(it))).into_map(),
            error: error.map(mask),
        })
    }

    /// Reads the new lines for at most `time`, and returns whether it reached the end. A last line without a line break counts only
    /// if `is_final`.
    fn read(&mut self, file: &File, time: Duration, is_final: bool) -> io::Result<bool> {
        let began = Instant::now();
        if read_range(file, self.offset - self.overlap.len() as u64, self.offset)? != self.overlap {
            (self.builder, self.offset, self.overlap) = Default::default();
        }
        loop {
            let bytes = read_range(file, self.offset, self.offset + MAX_LINE_BYTES)?;
            let is_last = (bytes.len() as u64) < MAX_LINE_BYTES;
            let length = match bytes.iter().rposition(|it| *it == b'\n') {
                _ if is_last && is_final => bytes.len(),
                Some(at) => at + 1,
                None if is_last => 0,
                None => bytes.len(),
            };
            for line in String::from_utf8_lossy(&bytes[..length]).lines() {
                self.builder.add(line, &|text| mask(self.masker.as_ref(), text));
            }
            self.offset += length as u64;
            self.overlap.extend(&bytes[..length]);
            self.overlap.drain(..self.overlap.len().saturating_sub(OVERLAP_BYTES));
            if is_last || began.elapsed() > time {
                return Ok(is_last);
            }
        }
    }

    fn save(&mut self, dir: &AttemptDir, problem: Option<String>) -> io::Result<()> {
        let (mut curves, path) = (self.builder.curves(), curves::path(dir));
        if curves.curves.is_empty() {
            return if std::mem::take(&mut self.has_saved) {
                fs::remove_file(path)
            } else {
                Ok(())
            };
        }
        curves.error = problem.or(curves.error);
        let draft = path.with_extension("new");
        create_private(&draft)?.write_all(&curves.encode())?;
        fs::rename(draft, path).inspect(|()| self.has_saved = true)
    }
}

fn mask(masker: Option<&Masker>, text: String) -> String {
    masker.map(|it| it.mask_text(&text)).unwrap_or(text)
}

/// Returns the part of a range that the file has.
fn read_range(file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; end.min(file.metadata()?.len()).saturating_sub(start) as usize];
    file.read_exact_at(&mut bytes, start).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_client::api::results::TaskCurves;

    struct Job {
        dirs: JobDirs,
        dir: AttemptDir,
        follower: Follower,
        _root: tempfile::TempDir,
    }

    impl Job {
        fn new() -> Job {
            let root = tempfile::tempdir().unwrap();
            let results_file = root.path().join(results::FILE);
            Job {
                dirs: JobDirs {
                    account: None,
                    results_file,
                    cache: None,
                    compiled: None,
                    volumes: Vec::new(),
                },
                dir: AttemptDir::at(root.path().to_owned()),
                follower: Follower::new(None),
                _root: root,
            }
        }

        /// Writes the file, and returns the live value and the curve of `a`.
        fn write(&mut self, text: &str) -> (String, Vec<f64>) {
            fs::write(&self.dirs.results_file, text).unwrap();
            (self.follower.polled_at, self.follower.version) =
                (Instant::now() - POLL_INTERVAL, None);
            let mut results = self.follower.poll(&self.dirs, &self.dir).unwrap_or_default();
            assert_eq!(results.error, None);
            (results.values.remove("a").unwrap_or_default(), self.curve())
        }

        fn curve(&self) -> Vec<f64> {
            let bytes = fs::read(curves::path(&self.dir)).unwrap_or_default();
            TaskCurves::decode(&bytes).unwrap().curves.pop().unwrap_or_default().values
        }
    }

    /// Readers failed on a line that was half written (hiyouga/LlamaFactory#10715), and on an empty file (NVIDIA-NeMo/Gym#2019).
    #[test]
    fn a_file_that_is_being_written_gives_only_values_that_were_written() {
        let (mut job, text) = (Job::new(), "{\"a\": 11}\n{\"a\": 22}\n{\"a\": 33}\n");
        for end in 0..=text.len() {
            let (value, curve) = job.write(&text[..end]);
            assert!(
                ["", "11", "22", "33"].contains(&&*value) && [11.0, 22.0, 33.0].starts_with(&curve)
            );
        }
        assert_eq!(job.write(text), ("33".into(), vec![11.0, 22.0, 33.0]));
        assert_eq!(job.write(&text.replace("11", "44")), ("33".into(), vec![44.0, 22.0, 33.0]));
        assert_eq!(job.write(""), ("33".into(), vec![]));
        assert_eq!(job.write("{\n  \"a\": 5\n}"), ("5".into(), vec![]));
    }

    #[test]
    fn a_large_file_of_lines_keeps_its_early_values_and_its_last_line() {
        let mut job = Job::new();
        let line = format!("{{\"a\": 1, \"text\": \"{}\"}}\n", "x".repeat(2000));
        let text = format!("{{\"early\": 7}}\n{}{{\"a\": 2}}", line.repeat(600));
        fs::write(&job.dirs.results_file, text).unwrap();
        let Results { values, error } = job.follower.finish(&job.dirs, &job.dir).unwrap();
        assert_eq!((&*values["early"], &*values["a"], error), ("7", "2", None));
        assert_eq!(job.curve(), [vec![1.0; 600], vec![2.0]].concat());
    }
}
