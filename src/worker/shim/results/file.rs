//! Follows the results file, or the output in which patterns find the values. Both lie in the attempt's directory, so the shim can read
//! them itself.

use std::{
    fs::File,
    io,
    time::{Duration, Instant, SystemTime},
};

use super::watcher::{FINAL_TIME, POLL_TIME};
use crate::data::attempt_dir::AttemptDir;
use crate::data::curves::{
    history::Mark,
    log::{Kind, Log, Reading, Writer},
    section::Budget,
    summary::{self, Summary, summarize},
};
use crate::data::results_format::{SUBJECT, fit};
use crate::data::{results, settings::setup::JobDirs};
use crate::shim::mask::Masker;
use drigs_client::api::results::{Patterns, Start, number};
use drigs_core::model::{Collect as _, Results};

const ADVICE: &str = "; store large results with --artifacts";
const OUTPUT: &str = "the output";

pub struct ResultsFile {
    log: Log,
    /// The attempt's directory, if the log is its output.
    output_of: Option<AttemptDir>,
    start: Start,
    /// See [`Budget::key`].
    pub key: Option<String>,
    /// The size and modification time of the file when it was last read to its end.
    version: Option<(u64, SystemTime)>,
    /// The last values that the file had.
    pub latest: Option<Results>,
    /// The encoded record. Empty if there are no numbers.
    pub record: Vec<u8>,
    /// See [`Summary::has_curves`].
    pub has_curves: bool,
}

impl ResultsFile {
    pub fn new(marks: Vec<(usize, Mark)>, start: Start) -> ResultsFile {
        let (output_of, key, version, latest, record, has_curves) = Default::default();
        ResultsFile {
            log: Log::new(Kind::ResultsFile, marks),
            output_of,
            start,
            key,
            version,
            latest,
            record,
            has_curves,
        }
    }

    /// Follows the output of the attempt's first process.
    pub fn of_output(dir: &AttemptDir, patterns: Patterns, start: Start) -> ResultsFile {
        let log = Log::new(Kind::Named, Vec::new()).with_patterns(Some(patterns));
        ResultsFile {
            log,
            output_of: Some(AttemptDir::at(dir.path().to_owned())),
            ..ResultsFile::new(Vec::new(), start)
        }
    }

    /// Reads what is new. Problems are not reported in the results, because the job may be writing the file.
    pub fn poll(&mut self, dirs: &JobDirs, masker: Option<&Masker>) {
        let Ok(file) = self.open(dirs) else { return };
        let version = file.metadata().and_then(|it| Ok((it.len(), it.modified()?))).ok();
        if version == self.version {
            return;
        }
        let is_read = self.read(&file, masker, Writer::Running, POLL_TIME).unwrap_or(false);
        self.version = version.filter(|_| is_read);
        let Summary { values, .. } = self.summarize(None);
        let found = match self.output_of.is_some() || is_read && self.log.rows() > 1 {
            true => Some(Results { values, error: None }),
            false => read_whole(dirs, masker).map(|it| Results { error: None, ..it }),
        };
        if let Some(mut found) = found.filter(|it| !it.values.is_empty()) {
            fit(&mut found, self.subject(), ADVICE);
            self.latest = Some(found);
        }
    }

    /// Reads the rest, and returns the job's results, or `None` if it wrote no file.
    pub fn finish(
        &mut self,
        dirs: &JobDirs,
        masker: Option<&Masker>,
        writer: Writer,
    ) -> Option<Results> {
        let read = self.open(dirs).and_then(|file| self.read(&file, masker, writer, FINAL_TIME));
        let problem = matches!(read, Ok(false)).then(|| {
            format!("the curves end at line {}, because lines were written faster than they could be read; write fewer", self.log.rows())
        });
        let Summary { mut values, lacks_values, record, .. } = self.summarize(problem);
        let has_all = matches!(read, Ok(true)) && !lacks_values && self.log.problem().is_none();
        let mut found = if self.output_of.is_some() {
            let absence =
                record.curves.is_empty() && !values.values().any(|it| number(it).is_some());
            let absence =
                absence.then(|| String::from("--results-pattern finds no number in the output"));
            Results { values, error: record.error.or(absence) }
        } else if has_all && self.log.offset() > results::MAX_FILE_BYTES {
            Results { values, error: None }
        } else {
            let whole = read_whole(dirs, masker)?;
            // The lines of a version that the job has replaced have their values too.
            values.retain(|_, _| self.log.has_rows() && self.log.problem().is_none());
            Results { values: values.into_iter().chain(whole.values).into_map(), ..whole }
        };
        fit(&mut found, self.subject(), ADVICE);
        Some(found)
    }

    fn open(&self, dirs: &JobDirs) -> io::Result<File> {
        match &self.output_of {
            Some(dir) => File::open(
                dir.outputs()
                    .into_iter()
                    .min_by_key(|it| (it.as_os_str().len(), it.clone()))
                    .ok_or(io::ErrorKind::NotFound)?,
            ),
            None => results::open(dirs),
        }
    }

    fn subject(&self) -> &'static str {
        if self.output_of.is_some() { OUTPUT } else { SUBJECT }
    }

    fn read(
        &mut self,
        file: &File,
        masker: Option<&Masker>,
        writer: Writer,
        time: Duration,
    ) -> io::Result<bool> {
        let (mask, deadline) = (&|text| Masker::mask(masker, text), Instant::now() + time);
        let budget = Budget { items: self.log.items(), key: self.key.as_deref() };
        self.log.read(file, &mut Reading { mask, writer, deadline, budget, has_document: false })
    }

    /// Also updates the record.
    fn summarize(&mut self, problem: Option<String>) -> Summary {
        let mut summary = summarize(&[("", &self.log)], self.start);
        let skipped = self.log.problem().map(|it| format!("{} {it}", self.subject()));
        summary.record.error = problem.or(skipped).or(summary.record.error.take());
        self.has_curves = summary.has_curves;
        self.record = match self.key {
            _ if summary.record.curves.is_empty() => Vec::new(),
            Some(_) => summary.record.encode(),
            None => summary::encode(summary.record.clone()),
        };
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
                follower: ResultsFile::new(Vec::new(), Start::Afresh),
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
            let curve = TaskCurves::decode(&self.follower.record)
                .unwrap()
                .curves
                .into_iter()
                .find(|it| it.tag == "a");
            Vec::from_iter(curve.unwrap_or_default().points.iter().map(|it| it.value))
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
        assert_eq!(job.write(""), ("33".into(), vec![11.0, 22.0, 33.0]));
        assert_eq!(job.write(text), ("33".into(), vec![11.0, 22.0, 33.0]));
        assert_eq!(job.write("{\n  \"a\": 5\n}").0, "5");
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
