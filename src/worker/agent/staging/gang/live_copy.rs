//! Keeps `drigs cp` from mixing two saves when it reads the working directories of a gang's nodes.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::{given::Given, observer::JOURNALS};
use crate::agent::staging::{
    capture::look::list_artifacts,
    plan::Plan,
    user::{self, WorkingDir},
};
use crate::data::{attempt_dir::AttemptDir, checkpoint_dir::listing::list};
use drigs_client::blob::{self, Omissions, SNAPSHOT_ARTIFACTS};

/// What one node was given, and whether it has renamed or deleted a directory.
pub struct LiveCopy {
    given: Given,
    plan: Plan,
    has_moves: bool,
}

impl LiveCopy {
    /// Reads the worker's records of a coordinated attempt. Blocks.
    pub fn read(dir: &AttemptDir, plan: Plan) -> io::Result<LiveCopy> {
        let has_moves =
            JOURNALS.iter().any(|it| dir.path().join(it).metadata().is_ok_and(|it| it.len() > 0));
        Ok(LiveCopy { given: Given::read(dir)?, plan, has_moves })
    }

    /// Returns the [foreign](super::given) files. Call it as the job's user.
    pub fn omissions(&self, top: &WorkingDir) -> blob::Result<Omissions> {
        let LiveCopy { given, plan, has_moves } = self;
        let mut listing = list_artifacts(top, &plan.artifacts)?;
        let mut foreign = given.working_dir.separate(&mut listing, SNAPSHOT_ARTIFACTS.as_ref()).0;
        if let Some(inner) = plan.inner_checkpoint_dir(top) {
            let dir = top
                .dir
                .open_dir(Path::new(".").join(&inner))
                .map_err(user::io_error("read", &inner))?;
            let removed =
                given.checkpoints.separate(&mut list(&dir, &[PathBuf::new()])?, Path::new("")).0;
            foreign.extend(removed.iter().map(|it| inner.join(it)));
        }
        let note = (*has_moves).then(|| format!(
            "node {} has renamed or deleted directories, which the other nodes' disks do not show, so a checkpoint in this copy can have shards of different saves; `drigs cp --checkpoint` and the stored artifacts have whole ones",
            plan.node
        ));
        Ok(Omissions { files: foreign.into_iter().collect(), note })
    }
}
