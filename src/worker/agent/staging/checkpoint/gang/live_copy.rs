//! Keeps `drigs cp` from mixing two saves when it reads the working directories of a gang's nodes.

use std::{io, path::Path};

use super::super::{
    given::Given,
    outputs::{self, Output},
};
use super::observer::JOURNALS;
use crate::agent::staging::plan::Plan;
use crate::agent::staging::user::{self, WorkingDir};
use crate::data::attempt_dir::AttemptDir;
use crate::data::checkpoint_dir::Listing;
use drigs_client::blob::{self, Omissions};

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

    /// Returns the [foreign](super::super::given) files. Call it as the job's user.
    pub fn omissions(&self, top: &WorkingDir) -> blob::Result<Omissions> {
        let LiveCopy { given, plan, has_moves } = self;
        let mut listing = outputs::list_named(plan, top)?;
        let mut foreign =
            given.working_dir.separate(&mut listing, Output::Artifacts.prefix()).removed;
        if let Some(inner) = outputs::inner_checkpoint_dir(plan, top) {
            let listed =
                top.dir.open_dir(Path::new(".").join(&inner)).and_then(|it| Listing::read(&it));
            let mut listing = listed.map_err(user::io_error("read", &inner))?;
            let removed = given.checkpoints.separate(&mut listing, Path::new("")).removed;
            foreign.extend(removed.iter().map(|it| inner.join(it)));
        }
        let note = (*has_moves).then(|| format!(
            "node {} has renamed or deleted directories, which the other nodes' disks do not show, so a checkpoint in this copy can have shards of different saves; `drigs cp --checkpoint` and the stored artifacts have whole ones",
            plan.node
        ));
        Ok(Omissions { files: foreign.into_iter().collect(), note })
    }
}
