//! Saves the commands that tests apply, as input for the recorded logs in `tests/releases/levels`.

use std::{
    env,
    fs::File,
    io::Write as _,
    path::{Path, PathBuf},
};

use crate::model::Timestamp;
use crate::state::{Batch, Command};

/// Environment variable that names the directory for recorded commands. Each test gets a file there, with one line of JSON per
/// scenario.
pub const RECORD_DIR: &str = "DRIGS_RECORD_DIR";

/// Scenarios are cut after this many log entries, to keep the recorded logs small.
const MAX_ENTRIES: usize = 200;

/// Collects the log entries of one scenario and writes them when dropped. Does nothing unless [`RECORD_DIR`] is set.
#[derive(Debug)]
pub(super) struct Recorder {
    file: Option<PathBuf>,
    entries: Vec<Batch>,
}

impl Recorder {
    pub fn new() -> Self {
        let thread = std::thread::current();
        let place = env::var_os(RECORD_DIR).zip(thread.name());
        Recorder { file: place.map(|(dir, test)| Path::new(&dir).join(test)), entries: Vec::new() }
    }

    pub fn record(&mut self, at: Timestamp, command: &Command) {
        if self.file.is_some() && self.entries.len() < MAX_ENTRIES {
            self.entries.push(Batch { at, commands: vec![command.clone()] });
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        let Some(path) = &self.file else { return };
        let mut file = File::options().create(true).append(true).open(path).unwrap();
        writeln!(file, "{}", serde_json::to_string(&self.entries).unwrap()).unwrap();
    }
}
