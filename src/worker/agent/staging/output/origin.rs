//! Keeps the [`Origin`] of an attempt's working directory. Everything here blocks.

use std::{
    io::{self, Write as _},
    path::Path,
    time::SystemTime,
};

use crate::agent::{driver::path_text, staging::plan::Plan};
use crate::data::attempt_dir::given::GivenFiles;
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::data::checkpoint_dir::listing::Listing;
use crate::data::curves::history::{self, History};
use drigs_client::blob::Origin;

/// Only an attempt that continues another has this file.
const FILE: &str = "origin.json";

pub fn write(dir: &Path, origin: &Origin) -> io::Result<()> {
    if !origin.log_history.is_empty() {
        create_private(&dir.join(history::FILE))?.write_all(origin.log_history.as_bytes())?;
    }
    if !origin.results.is_empty() {
        create_private(&dir.join(history::VALUES_FILE))?
            .write_all(&serde_json::to_vec(&origin.results)?)?;
    }
    create_private(&dir.join(FILE))?.write_all(&serde_json::to_vec(origin)?)
}

/// Returns the origin that is saved in the attempt's directory `dir`, or the default if there is none.
pub fn written(dir: &Path) -> Origin {
    AttemptDir::at(dir.to_owned()).read_record(FILE).unwrap_or_default()
}

/// Replaces the origin of an attempt that has ended.
pub fn replace(dir: &AttemptDir, origin: &Origin) -> io::Result<()> {
    dir.write_record(FILE, origin)
}

/// Returns the origin of the attempt's private working directory, whose output files are `output`.
pub fn read(dir: &AttemptDir, plan: &Plan, given: &GivenFiles, output: &Listing) -> Origin {
    let origin = dir.read_record(FILE).unwrap_or_else(|| Origin {
        path: plan.seen_dir().map(|it| path_text(it)).unwrap_or_default(),
        uploaded_at: (!given.given_at.is_zero()).then(|| SystemTime::UNIX_EPOCH + given.given_at),
        inputs: plan.inputs.clone(),
        ..Origin::default()
    });
    let removed = given.removed_in(output).unwrap_or(origin.removed);
    Origin {
        log_history: History::read(dir).encode(),
        results: dir.exit().and_then(|it| it.results).map(|it| it.values).unwrap_or(origin.results),
        setup: plan.setup.clone(),
        removed,
        ..origin
    }
}
