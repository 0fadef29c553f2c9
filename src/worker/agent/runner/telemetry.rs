//! Collects what the worker's reports say about running attempts and their machine, and decides when a report is due.

use std::time::Duration;

use tokio::time::Instant;

use super::setup;
use super::shortages::Shortages;
use crate::agent::live_results::LiveResults;
use crate::agent::metrics::Recorder;
use crate::data::attempt_dir::{DataDir, Exit, Found};
use crate::system::{machine, process::Process};
use drigs_core::model::{AttemptId, Ending, HostStatus, Problem};

pub struct Telemetry {
    pub metrics: Recorder,
    pub results: LiveResults,
    dir: DataDir,
    shortages: Shortages,
    host: HostStatus,
    /// When a report is due for the attempts that have started since the last one.
    start_report_at: Option<Instant>,
}

/// How long the report of a start waits, in case the attempt ends. The leader then commits once instead of twice.
const START_REPORT_DELAY: Duration = Duration::from_millis(10);

impl Telemetry {
    /// Starts to record, also the attempts `found` on disk.
    pub fn start(dir: &DataDir, found: &[Found]) -> Telemetry {
        Telemetry {
            metrics: Recorder::start(dir, found),
            results: LiveResults::default(),
            dir: dir.clone(),
            shortages: Shortages::default(),
            host: machine::host_status(),
            start_report_at: None,
        }
    }

    /// Makes the next report carry all metrics and results, because a new leader has none.
    pub fn begin_session(&mut self) {
        self.metrics.begin_session();
        self.results.begin_session();
    }

    /// Returns when a report is due for the starts and results since the last one.
    pub fn report_at(&self) -> Option<Instant> {
        self.start_report_at.into_iter().chain(self.results.report_at).min()
    }

    pub fn mark_reported(&mut self) {
        self.start_report_at = None;
    }

    pub fn on_start(&mut self, attempt: AttemptId, shim: Process) {
        self.start_report_at.get_or_insert_with(|| Instant::now() + START_REPORT_DELAY);
        self.metrics.on_start(attempt, shim);
    }

    pub fn on_exit(&mut self, attempt: AttemptId, exit: &Exit, has_memory_run_out: bool) {
        self.metrics.on_exit(attempt, exit);
        exit.results.iter().for_each(|it| self.results.record(attempt, (**it).clone()));
        self.shortages.on_exit(attempt.task.job, exit, has_memory_run_out);
    }

    /// Ends the recording of an attempt, and adds its metrics to its outcome.
    pub fn finish(&mut self, attempt: AttemptId, has_gpus: bool, mut outcome: Ending) -> Ending {
        outcome.metrics = self.metrics.remove(attempt);
        if has_gpus && let Some(time) = setup::duration(&self.dir.attempt(attempt), &outcome) {
            outcome.metrics.get_or_insert_default().setup = time;
        }
        outcome
    }

    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        self.shortages.problems()
    }

    pub fn host_status(&mut self, has_attempts: bool) -> HostStatus {
        machine::refresh_status(&mut self.host, has_attempts)
    }
}
