//! Follows the results and curves of a running job. The shim does this, because only it has the secrets to mask.
//!
//! The log that `--results` names is the only source, or else the output of a job with `--results-pattern`. Otherwise the results file comes first, for values and for curves separately,
//! and the task's TensorBoard scalars come second.

mod file;
mod logs;
mod places;
pub(crate) mod reread;
mod search;
mod watcher;
mod writers;

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    path::Path,
    time::{Duration, Instant},
};

use self::{
    file::ResultsFile,
    places::{patterns_of, start_of},
    watcher::{POLL_INTERVAL, Report, Task, Watcher},
};
use super::mask::Masker;
use crate::data::attempt_dir::{AttemptDir, Launch, create_private, given::GivenFiles};
use crate::data::curves::{
    self,
    history::{self, History, Mark},
    log::Writer,
};
use crate::data::results::{self, VARIABLE};
use crate::data::results_format::fit;
use crate::system::{
    clock::{BootTime, file_clock},
    process::Process,
    sys::{SingleThreaded, error_text},
};
use drigs_client::blob::Dir;
use drigs_core::model::{Millis, Results};

/// The time after which a task gets a watcher. No trainer starts faster, and a watcher would slow down shorter tasks.
const WATCH_DELAY: Millis = Millis(100);

pub struct Follower {
    masker: Option<Masker>,
    /// The Unix time of the attempt's start, by the clock that dates files.
    started_at: Duration,
    history: History,
    file: ResultsFile,
    /// The last values of the attempt that this one continues.
    inherited: BTreeMap<String, String>,
    polled_at: Instant,
    /// When to start the watcher, unless that has been tried.
    watch_at: Option<BootTime>,
    watcher: Option<Watcher>,
    report: Report,
    /// The encoded curves in the attempt's directory.
    saved: Vec<u8>,
    /// The last problem that the job's output has named.
    noticed: Option<String>,
}

/// An attempt whose command has started.
pub struct Running<'a> {
    pub proof: &'a SingleThreaded,
    pub launch: &'a Launch,
    pub dir: &'a AttemptDir,
    pub processes: Vec<Process>,
}

impl Follower {
    /// Call it before the command starts, because it records where the command's part of each log begins.
    pub fn begin(
        proof: &SingleThreaded,
        launch: &Launch,
        dir: &AttemptDir,
        masker: Option<Masker>,
    ) -> Follower {
        let dirs = launch.dirs.as_deref().filter(|_| !launch.attempt.is_preparation());
        let continues = dirs.is_some_and(|it| it.logs.continues);
        let start = dirs.map(|it| start_of(launch, &it.logs)).unwrap_or_default();
        let printed =
            dirs.filter(|it| it.logs.named.is_none()).and_then(|it| patterns_of(&it.logs));
        let mut follower = Follower {
            masker,
            started_at: file_clock(),
            history: if continues { History::read(dir) } else { History::default() },
            file: ResultsFile::new(Vec::new(), start),
            inherited: continues
                .then(|| dir.read_record(history::VALUES_FILE))
                .flatten()
                .unwrap_or_default(),
            polled_at: Instant::now(),
            watch_at: dirs.map(|_| BootTime::now() + WATCH_DELAY),
            watcher: None,
            report: Report::default(),
            saved: Vec::new(),
            noticed: None,
        };
        if dirs.is_some() && dir.files().exists() {
            record_given_logs(dir);
        }
        if let Some(patterns) = printed {
            (follower.file, follower.watch_at) =
                (ResultsFile::of_output(dir, patterns, start), None);
            return follower;
        }
        let Some(dirs) = dirs.filter(|it| continues || it.logs.named.is_some()) else {
            return follower;
        };
        follower.watch(proof, launch, dir, None);
        let mut marks = follower.watcher.as_mut().map(Watcher::await_marks).unwrap_or_default();
        let own = results::open(dirs).and_then(|it| Mark::at_end(&it));
        marks.extend(own.ok().map(|it| (VARIABLE.to_owned(), it)));
        if follower.history.add(marks) {
            // Without the record, a later attempt shows the steps that this one repeats twice.
            let _ = follower.history.write(&dirs.results_file);
        }
        follower.file = ResultsFile::new(follower.history.of(VARIABLE), start);
        // The command may begin by rewriting the file.
        if dirs.logs.named.is_none() {
            follower.file.poll(dirs, follower.masker.as_ref());
        }
        follower
    }

    /// Returns when [`poll`](Self::poll) must next be called, apart from its regular calls.
    pub fn due(&self) -> Option<BootTime> {
        self.watch_at
    }

    /// If a poll is due, saves the curves and returns the latest values. It also returns unchanged values, for an agent that has
    /// restarted.
    pub fn poll(
        &mut self,
        Running { proof, launch, dir, processes }: Running<'_>,
    ) -> Option<Results> {
        let dirs = launch.dirs.as_deref()?;
        if self.watch_at.is_some_and(|it| BootTime::now() >= it) {
            self.watch(proof, launch, dir, Some(processes));
        }
        let is_new = self.receive(dir);
        if !is_new && self.polled_at.elapsed() < POLL_INTERVAL {
            return None;
        }
        if dirs.logs.named.is_none() && self.polled_at.elapsed() >= POLL_INTERVAL {
            self.file.poll(dirs, self.masker.as_ref());
        }
        if !is_new || self.polled_at.elapsed() >= POLL_INTERVAL {
            self.polled_at = Instant::now();
        }
        let _ = self.save(dir, true);
        self.with_inherited(self.file.latest.clone().or_else(|| self.logged()))
    }

    /// Saves the curves of a job that has ended, and returns its results, if it has any.
    pub fn finish(
        &mut self,
        Running { proof, launch, dir, processes }: Running<'_>,
        has_succeeded: bool,
    ) -> Option<Results> {
        let dirs = launch.dirs.as_deref()?;
        let writer = if has_succeeded { Writer::Succeeded } else { Writer::Failed };
        let own = match dirs.logs.named {
            None => self.file.finish(dirs, self.masker.as_ref(), writer),
            Some(_) => None,
        };
        let is_printed = dirs.logs.named.is_none() && !dirs.logs.patterns.is_empty();
        if (dirs.logs.named.is_some() || is_printed) && results::open(dirs).is_ok() {
            let flag = if is_printed { "--results-pattern" } else { "--results" };
            let _ =
                dir.append_notice(&format!("${VARIABLE} was not read, because the job has {flag}"));
        }
        if !self.file.has_curves && !is_printed {
            if self
                .watch_at
                .is_some_and(|it| BootTime::now() >= it || dir.own_dirs().next().is_some())
            {
                self.watch(proof, launch, dir, Some(processes));
            }
            let is_complete = self.watcher.as_mut().is_none_or(|it| it.finish(has_succeeded));
            self.receive(dir);
            if !is_complete && (self.logged().is_some() || dirs.logs.named.is_some()) {
                self.report.results = Results {
                    error: Some(String::from(
                        "the last values of the logs may be missing, because the process that reads them was killed or timed out",
                    )),
                    ..std::mem::take(&mut self.report.results)
                };
                fit(&mut self.report.results, "the list of last values", "");
            }
        }
        self.watcher = None;
        if let Err(error) = self.save(dir, !has_succeeded) {
            let _ = dir.append_notice(&format!("cannot save the curves of the results: {error}"));
        }
        let is_own = own.is_some();
        let found = self.with_inherited(own.or_else(|| self.logged()))?;
        // A log with more values than fit is common, and its curves have them.
        let is_expected = !is_own && !self.report.is_urgent && self.report.has_curves;
        self.notice(dir, found.error.clone().filter(|_| !is_expected));
        Some(found)
    }

    fn watch(
        &mut self,
        proof: &SingleThreaded,
        launch: &Launch,
        dir: &AttemptDir,
        processes: Option<Vec<Process>>,
    ) {
        self.watch_at = None;
        let Some(dirs) = launch.dirs.as_deref() else { return };
        let (masker, history, started_at) = (self.masker.as_ref(), &self.history, self.started_at);
        match Watcher::start(
            proof,
            &Task { launch, dirs, dir, masker, history, started_at, processes },
        ) {
            Ok(watcher) => self.watcher = Some(watcher),
            Err(error) => {
                self.report.results.error =
                    Some(format!("cannot look for the task's logs: {}", error_text(&error)))
            }
        }
    }

    /// Takes the watcher's report, and returns whether there was a new one.
    fn receive(&mut self, dir: &AttemptDir) -> bool {
        let Some(report) = self.watcher.as_mut().and_then(Watcher::take_report) else {
            return false;
        };
        let is_used = !self.file.has_curves;
        self.notice(dir, report.results.error.clone().filter(|_| report.is_urgent && is_used));
        self.report = report;
        true
    }

    /// Adds the earlier attempt's values that this one has not written, as far as they fit.
    fn with_inherited(&self, own: Option<Results>) -> Option<Results> {
        let mut results = own.or_else(|| (!self.inherited.is_empty()).then(Results::default))?;
        for (name, text) in &self.inherited {
            // A name gets a prefix when a second directory has it.
            let is_written = results.values.keys().any(|it| {
                it.strip_suffix(name)
                    .is_some_and(|it| it.is_empty() || it.ends_with('/') && self.report.has_curves)
            });
            if !is_written && results.size() + name.len() + text.len() <= Results::MAX_SIZE {
                results.values.insert(name.clone(), text.clone());
            }
        }
        Some(results)
    }

    fn logged(&self) -> Option<Results> {
        Some(self.report.results.clone()).filter(|it| *it != Results::default())
    }

    /// Adds a problem to the job's output, unless it is the last one that was added.
    fn notice(&mut self, dir: &AttemptDir, problem: Option<String>) {
        if let Some(text) = problem.filter(|it| Some(it) != self.noticed.as_ref()) {
            let _ = dir.append_notice(&text);
            self.noticed = Some(text);
        }
    }

    /// `may_continue` says that more rows may follow, so that even a single one is kept.
    fn save(&mut self, dir: &AttemptDir, may_continue: bool) -> io::Result<()> {
        let (own, logged) = (&self.file.record, &self.report.curves);
        let curves = match () {
            () if self.file.has_curves => own,
            () if self.report.has_curves => logged,
            () if may_continue && !own.is_empty() => own,
            () if may_continue => logged,
            () => &Vec::new(),
        };
        let path = curves::path(dir);
        if *curves == self.saved {
            return Ok(());
        } else if curves.is_empty() {
            fs::remove_file(path)?;
        } else {
            let draft = path.with_extension("new");
            create_private(&draft)?.write_all(curves)?;
            fs::rename(draft, path)?;
        }
        self.saved.clone_from(curves);
        Ok(())
    }
}

/// Records how long the uploaded files are that may later be named as a log. Nothing of the job has run yet.
fn record_given_logs(dir: &AttemptDir) {
    let Ok(top) = Dir::open_ambient_dir(dir.files(), cap_std::ambient_authority()) else { return };
    let open = |path: &Path| match top.symlink_metadata(path)?.is_file() {
        true => top.open(path).map(|it| it.into_std()),
        false => Err(io::ErrorKind::InvalidInput.into()),
    };
    let given = GivenFiles::read(dir);
    let marks =
        history::mark_likely_logs(given.paths().filter(|it| !given.restored.contains(*it)), &open);
    if !marks.is_empty() {
        let json = serde_json::to_vec(&marks).unwrap_or_default();
        let _ = create_private(&dir.path().join(history::GIVEN_FILE))
            .and_then(|mut it| it.write_all(&json));
    }
}
