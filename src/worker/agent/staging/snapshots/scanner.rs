//! Knows which files an attempt's snapshots have, and keeps the worker's record of them. Everything here blocks.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::location::Setup;
use crate::agent::staging::capture::look::{Look, keep_output, list_artifacts};
use crate::agent::staging::gang::changes::micros;
use crate::agent::staging::gang::observer::{Observed, Observer};
use crate::agent::staging::user::{WorkingDir, io_error};
use crate::agent::staging::{plan::Plan, saves::watch::Watch};
use crate::data::attempt_dir::{AttemptDir, given::GivenFiles};
use crate::data::checkpoint_dir::listing::{Listing, list};
use crate::data::{curves::history, own_names, results};
use drigs_client::blob::{self, SNAPSHOT_ARTIFACTS, SNAPSHOT_RESULTS, writers};

const RECORD: &str = "saves.json";

/// Saved to disk for a restarted worker and the next attempt, so fields may be added but never changed.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub watch: Watch,
    /// Whether this attempt has stored a snapshot.
    pub has_stored: bool,
    /// Whether the job's end was examined, and the file whose save that has cut short.
    pub has_ended: bool,
    pub cut: Option<OsString>,
}

pub struct Scanner {
    pub plan: Plan,
    pub setup: Setup,
    /// A snapshot leaves these out of the working directory, because the next attempt is given them too.
    pub uploaded: GivenFiles,
    /// Set if the attempt has several nodes.
    pub observer: Option<Observer>,
}

impl Record {
    pub fn read(dir: &AttemptDir) -> Record {
        dir.read_record(RECORD).unwrap_or_else(|| {
            let started = dir.prepared_at();
            Record { watch: Watch::new(started.map_or(0, micros)), ..Record::default() }
        })
    }

    /// Without the record, the attempt's saves are learned again.
    pub fn write(&self, dir: &AttemptDir) {
        let _ = dir.write_record(RECORD, self);
    }
}

impl Scanner {
    /// Returns the path of `$DRIGS_CHECKPOINT_DIR` in a snapshot, if the job has one, and its budget.
    pub fn budget(&self) -> (Option<PathBuf>, u64) {
        let dir = if self.plan.is_resumable {
            self.setup.named_dir.clone()
        } else {
            Some(PathBuf::new())
        };
        (dir, self.setup.budget.unwrap_or(u64::MAX))
    }

    /// Lists the files, and finds those that `pids` write. Call it as the job's user.
    pub fn look(&self, pids: Option<&[i32]>) -> blob::Result<(Look, Observed)> {
        let (Scanner { plan, setup, uploaded, observer }, top) = (self, Path::new(""));
        let (mut look, mut observed) =
            (Look::new(), observer.as_ref().map(Observer::read).unwrap_or_default());
        let given = observer.as_ref().map(|it| &it.given);
        let path = plan.checkpoint_dir.clone().unwrap_or_default();
        if path.try_exists().map_err(io_error("open", &path))? {
            let seen = setup.location.as_ref().map(|it| PathBuf::from(&it.path));
            let dir = WorkingDir::open(
                &path,
                if plan.is_resumable { plan.aliases() } else { Vec::from_iter(seen) },
            )?;
            let mut listing = list(&dir.dir, &[top.into()])?;
            // A node recognizes its given files only in the whole listing.
            let separate = |listing: &mut Listing| {
                given.map(|it| it.checkpoints.separate(listing, top).1).unwrap_or_default()
            };
            observed.deleted = match plan.is_resumable {
                true => keep_output(&mut listing, uploaded, separate),
                false => separate(&mut listing),
            };
            // The directory's own time shows that a restored file was deleted.
            listing.retain(|path, _| {
                path.iter().next().map_or(setup.has_restored, |it| {
                    it.as_encoded_bytes()[0] != b'.' || !own_names::is_set_apart(it)
                })
            });
            look.add(Some(top), dir, listing);
        }
        if let Some(path) =
            plan.working_dir.as_ref().filter(|_| !plan.artifacts.is_empty() && !plan.is_resumable)
        {
            let (dir, prefix) =
                (WorkingDir::open(path, plan.aliases())?, Path::new(SNAPSHOT_ARTIFACTS));
            let (mut listing, inner) =
                (list_artifacts(&dir, &plan.artifacts)?, plan.inner_checkpoint_dir(&dir));
            observed.deleted.extend(
                given.into_iter().flat_map(|it| it.working_dir.separate(&mut listing, prefix).1),
            );
            listing.retain(|path, it| {
                (it.is_dir() || !uploaded.is_given(path, it))
                    && inner.as_ref().is_none_or(|it| !path.starts_with(it))
            });
            look.add(Some(prefix), dir, listing);
        }
        if let Some(file) = setup.results_file.as_ref().filter(|it| it.with_file_name("").exists())
        {
            let dir = WorkingDir::open(&file.with_file_name(""), Vec::new())?;
            let mut listing = list(&dir.dir, &[history::FILE, results::FILE].map(PathBuf::from))?;
            listing.retain(|_, it| it.is_file());
            look.add(Some(SNAPSHOT_RESULTS.as_ref()), dir, listing);
        }
        let files = look.listing.iter().filter(|it| it.1.is_file());
        look.writers =
            writers::find(files.filter_map(|(path, it)| Some((it.inode, path.file_name()?))), pids);
        Ok((look, observed))
    }
}
