//! Stores the GPU inventory and health in `gpus.json`, so that they survive an agent restart.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tracing::warn;

use super::health::HealthTracker;
use crate::system::files::create_private;

#[derive(Debug)]
pub struct HealthFile {
    path: PathBuf,
    boot_id: String,
    written: Option<HealthTracker>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The kernel's boot id when `gpus.json` was written.
    boot_id: String,
    #[serde(rename = "ward")]
    tracker: HealthTracker,
}

impl HealthFile {
    pub fn new(dir: &Path, boot_id: &str) -> Self {
        HealthFile { path: dir.join("gpus.json"), boot_id: boot_id.to_owned(), written: None }
    }

    /// Returns the record, and whether it is from this boot. The first poll rebuilds a missing or corrupt one.
    pub fn read(&self) -> Option<(HealthTracker, bool)> {
        let record: Record = serde_json::from_slice(&fs::read(&self.path).ok()?).ok()?;
        Some((record.tracker, record.boot_id == self.boot_id))
    }

    pub fn write(&mut self, tracker: &HealthTracker) {
        if self.written.as_ref() == Some(tracker) {
            return;
        }
        // The next change retries the write. Until then, a restarted agent would read older data.
        if let Err(error) = self.try_write(tracker) {
            warn!(%error, path = %self.path.display(), "cannot save the GPU health record; GPU faults may be forgotten if the worker restarts");
        }
        self.written = Some(tracker.clone());
    }

    fn try_write(&self, tracker: &HealthTracker) -> io::Result<()> {
        let record = Record { boot_id: self.boot_id.clone(), tracker: tracker.clone() };
        let temp = self.path.with_extension("json.new");
        create_private(&temp)?.write_all(&serde_json::to_vec(&record)?)?;
        fs::rename(temp, &self.path)
    }
}
