//! Reads an attempt's logs anew, in a process of its own: for a source that was named after the attempt's start, or for one curve in full.

use std::{
    io::{self, Write as _},
    path::Path,
    process::Stdio,
    time::{Duration, Instant, UNIX_EPOCH},
};

use tokio::{process::Command, time::timeout};

use super::file::ResultsFile;
use super::logs::Logs;
use super::places::{CURRENT_DIR, Places, patterns_of, start_of};
use super::watcher::{FINAL_TIME, Reporter};
use crate::data::attempt_dir::{AttemptDir, Ended, given::GivenFiles};
use crate::data::curves::history::{GIVEN_FILE, History, Marks, given_name};
use crate::data::curves::log::Writer;
use crate::data::results::{self, VARIABLE};
use crate::data::results_format::fit;
use crate::data::settings::setup::{JobDirs, LogSettings};
use crate::system::{account::switch_user, sys};
use drigs_client::api::output_files::{ReadRequest, Reading};
use drigs_core::model::{Collect as _, Results};

const ARGUMENT: &str = "__read-results";
const TIMEOUT: Duration = Duration::from_secs(40);

/// Returns an encoded [`Reading`] of the attempt whose directory is `dir`.
pub async fn run(dir: &Path, request: &ReadRequest) -> io::Result<Vec<u8>> {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("drigs-results")
        .arg(ARGUMENT)
        .current_dir(dir)
        .arg(serde_json::to_string(request)?);
    let output =
        timeout(TIMEOUT, command.env_clear().stdin(Stdio::null()).kill_on_drop(true).output())
            .await??;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(io::Error::other(format!(
            "{} ({})",
            String::from_utf8_lossy(&output.stderr).trim(),
            output.status
        ))),
    }
}

/// Reads the logs and exits, if this process was started for that.
pub fn run_if_asked() {
    let Some(mut arguments) = sys::helper_arguments(ARGUMENT) else { return };
    let request = arguments.next().unwrap_or_default();
    let request = serde_json::from_slice(request.as_encoded_bytes()).map_err(io::Error::from);
    let reading = request.and_then(|it| read(&AttemptDir::at(CURRENT_DIR.into()), it));
    let result = reading
        .and_then(|it| io::stdout().write_all(&it.encode()))
        .and_then(|()| io::stdout().flush());
    sys::exit_now(result.inspect_err(|error| _ = write!(io::stderr(), "{error}")).is_err().into())
}

fn read(
    dir: &AttemptDir,
    ReadRequest { source, key, only_numbers }: ReadRequest,
) -> io::Result<Reading> {
    let (mut prepared, exit) = (dir.prepared()?, dir.exit());
    if let Some(own) = dir.own_dirs().find(|it| *it != dir.files())
        && let Some(checkpoints) = &mut prepared.launch.checkpoints
    {
        checkpoints.outside = Some(own.display().to_string());
    }
    let launch = &prepared.launch;
    let own =
        launch.dirs.as_deref().ok_or_else(|| io::Error::other("the attempt has no directories"))?;
    let settings = LogSettings {
        named: source.path.clone(),
        patterns: source.patterns.clone(),
        ..own.logs.clone()
    };
    // The directory has moved if the attempt has ended.
    let results_file =
        [true, false].map(|it| results::path(dir, it)).into_iter().find(|it| it.exists());
    let dirs = JobDirs {
        results_file: results_file.unwrap_or_default(),
        logs: settings.clone(),
        ..own.clone()
    };
    let writer = match &exit {
        None => Writer::Running,
        Some(exit) if exit.ended == Ended::Exit(0) => Writer::Succeeded,
        Some(_) => Writer::Failed,
    };
    let (mut history, start) = (History::read(dir), start_of(launch, &settings));
    let mut found = (None, Vec::new());
    if settings.named.is_none() {
        let mut file = match patterns_of(&settings) {
            Some(patterns) => ResultsFile::of_output(dir, patterns, start),
            None => ResultsFile::new(history.of(VARIABLE), start),
        };
        file.key.clone_from(&key);
        found = (file.finish(&dirs, None, writer), file.record);
    }
    if settings.named.is_some() || settings.patterns.is_empty() && found.1.is_empty() {
        let marks: Marks = dir.read_record(GIVEN_FILE).unwrap_or_default();
        history.add(marks.into_iter().map(|(name, it)| (given_name(&name), it)).into_map());
        let given = GivenFiles::read(dir);
        let unmarked = given
            .paths()
            .filter(|it| history.of(&it.to_string_lossy()).is_empty())
            .map(Path::to_owned)
            .into_set();
        let started_at = dir.prepared_at()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        switch_user(dirs.account.as_ref())?;
        let mut logs = Logs::new(Places::of(launch, &settings, dir, started_at), history);
        logs.key = key;
        logs.recover(&given.restored, Instant::now() + FINAL_TIME);
        // A running task's log may end in half a line.
        let writer = if writer == Writer::Running { Writer::Failed } else { writer };
        let mut report = Reporter::default().update(&mut logs, writer).unwrap_or_default();
        if let Some(name) = logs.names().find(|it| unmarked.contains(*it)) {
            report.results.error = Some(format!(
                "`{}` existed before the command started, so its first values may not be this attempt's",
                name.display()
            ));
        }
        found = (Some(report.results), report.curves);
    }
    let mut results: Results = found.0.unwrap_or_default();
    results.values.retain(|_, text| !only_numbers || text.parse::<f64>().is_ok());
    fit(&mut results, "the list of last values", "");
    Ok(Reading { source, results, curves: found.1 })
}
