//! Follows the results file. It lies in the attempt's directory, so the shim can read it itself.

use std::{
    fs::File,
    io,
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use super::watcher::{FINAL_TIME, POLL_TIME};
use crate::data::curves::{
    history::Mark,
    log::{Kind, Log, Reading, Writer},
    summary::{Summary, summarize},
};
use crate::data::results_format::{SUBJECT, fit};
use crate::data::{results, settings::setup::JobDirs};
use crate::shim::mask::Masker;
use drigs_core::model::{Collect as _, Results};

const ADVICE: &str = "; store large results with --artifacts";

pub struct ResultsFile {
    log: Log,
    /// The size and modification time of the file when it was last read to its end.
    version: Option<(u64, SystemTime)>,
    /// The last values that the file had.
    pub latest: Option<Results>,
    /// Encoded. Empty if there are none.
    pub curves: Vec<u8>,
}

impl ResultsFile {
    pub fn new(marks: Vec<(usize, Mark)>) -> ResultsFile {
        ResultsFile {
            log: Log::new(Kind::ResultsFile, marks),
            version: None,
            latest: None,
            curves: Vec::new(),
        }
    }

    /// Reads what is new. Problems are not reported in the results, because the job may be writing the file.
    pub fn poll(&mut self, dirs: &JobDirs, masker: Option<&Masker>) {
        let Ok(file) = results::open(dirs) else { return };
        let version = file.metadata().and_then(|it| Ok((it.len(), it.modified()?))).ok();
        if version == self.version {
            return;
        }
        let is_read = self.read(&file, masker, Writer::Running, POLL_TIME).unwrap_or(false);
        self.version = version.filter(|_| is_read);
        let Summary { values, .. } = self.summarize(dirs, None);
        let found = match is_read && self.log.rows() > 1 {
            true => Some(Results { values, error: None }),
            false => read_whole(dirs, masker).map(|it| Results { error: None, ..it }),
        };
        if let Some(mut found) = found.filter(|it| !it.values.is_empty()) {
            fit(&mut found, SUBJECT, ADVICE);
            self.latest = Some(found);
        }
    }

    /// Reads the rest after the job's end, and returns its results, or `None` if it wrote no file.
    pub fn finish(
        &mut self,
        dirs: &JobDirs,
        masker: Option<&Masker>,
        writer: Writer,
    ) -> Option<Results> {
        let read =
            results::open(dirs).and_then(|file| self.read(&file, masker, writer, FINAL_TIME));
        let problem = matches!(read, Ok(false)).then(|| {
            format!("the curves end at line {}, because lines were written faster than they could be read; write fewer", self.log.rows())
        });
        let Summary { values, lacks_values, .. } = self.summarize(dirs, problem);
        let has_all = matches!(read, Ok(true)) && !lacks_values && self.log.problem().is_none();
        let mut found = match has_all && self.log.offset() > results::MAX_FILE_BYTES {
            true => Results { values, error: None },
            false => read_whole(dirs, masker)?,
        };
        fit(&mut found, SUBJECT, ADVICE);
        Some(found)
    }

    fn read(
        &mut self,
        file: &File,
        masker: Option<&Masker>,
        writer: Writer,
        time: Duration,
    ) -> io::Result<bool> {
        let (mask, deadline) = (&|text| Masker::mask(masker, text), Instant::now() + time);
        let budget = self.log.budget();
        self.log.read(file, &mut Reading { mask, writer, deadline, budget, has_document: false })
    }

    /// Also updates the curves.
    fn summarize(&mut self, dirs: &JobDirs, problem: Option<String>) -> Summary {
        let mut summary = summarize(&[(Path::new(""), &self.log)], dirs.logs.continues);
        let skipped = self.log.problem().map(|it| format!("{SUBJECT} {it}"));
        summary.curves.error = problem.or(skipped).or(summary.curves.error.take());
        self.curves =
            if summary.curves.curves.is_empty() { Vec::new() } else { summary.curves.encode() };
        summary
    }
}

fn read_whole(dirs: &JobDirs, masker: Option<&Masker>) -> Option<Results> {
    let Results { values, error } = results::read(dirs)?;
    let mask = |text| Masker::mask(masker, text);
    Some(Results {
        values: values.into_iter().map(|(name, it)| (mask(name), mask(it))).into_map(),
        error: error.map(mask),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use drigs_client::api::results::TaskCurves;

    struct Job {
        dirs: JobDirs,
        follower: ResultsFile,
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
                    logs: Default::default(),
                },
                follower: ResultsFile::new(Vec::new()),
                _root: root,
            }
        }

        /// Writes the file, and returns the live value and the curve of `a`.
        fn write(&mut self, text: &str) -> (String, Vec<f64>) {
            fs::write(&self.dirs.results_file, text).unwrap();
            self.follower.version = None;
            self.follower.poll(&self.dirs, None);
            let mut results = self.follower.latest.clone().unwrap_or_default();
            assert_eq!(results.error, None);
            (results.values.remove("a").unwrap_or_default(), self.curve())
        }

        fn curve(&self) -> Vec<f64> {
            TaskCurves::decode(&self.follower.curves)
                .unwrap()
                .curves
                .pop()
                .unwrap_or_default()
                .values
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
        let Results { values, error } =
            job.follower.finish(&job.dirs, None, Writer::Succeeded).unwrap();
        assert_eq!((&*values["early"], &*values["a"], error), ("7", "2", None));
        assert_eq!(job.curve(), [vec![1.0; 600], vec![2.0]].concat());
    }
}
