//! Follows what one node of a gang does to its checkpoint directory and its artifacts.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::changes::{Changes, KEPT, Move, PathId, from_nanos, path_id, set_boundaries};
use super::given::Given;
use super::journal::{Journal, Recorded, Writes};
use crate::agent::staging::plan::Plan;
use crate::data::attempt_dir::AttemptDir;
use crate::data::checkpoint_dir::listing::Listing;
use drigs_client::blob::{SNAPSHOT_ARTIFACTS, checkpoint_path, snapshot_path};
use drigs_core::model::Collect as _;

/// The logs of the [`Observer::journals`], in the attempt's directory.
pub const JOURNALS: [&str; 2] = ["checkpoint-moves.jsonl", "artifact-moves.jsonl"];

#[derive(Clone)]
pub struct Observer {
    pub given: Arc<Given>,
    /// Of the checkpoint directory and of the working directory.
    journals: [Option<Journal>; 2],
}

/// What a node had done when its files were listed.
#[derive(Default)]
pub struct Observed {
    pub recorded: [Recorded; 2],
    /// The paths that the attempt was given, and that are gone.
    pub deleted: BTreeSet<PathId>,
}

impl Observer {
    /// Begins to follow the job's directories, except those that `earlier` follows. Blocks.
    pub fn start(dir: &AttemptDir, plan: &Plan, earlier: Option<Observer>) -> Observer {
        let start = |root: &PathBuf, patterns: &[String], name: &str| {
            Journal::start(root.clone(), patterns, &dir.path().join(name), plan.account.clone())
        };
        let working_dir = plan.working_dir.as_ref().filter(|_| !plan.artifacts.is_empty());
        let [_, artifacts] = earlier.map(|it| it.journals).unwrap_or_default();
        let journals = [
            plan.checkpoint_dir.as_ref().map(|it| start(it, &[], JOURNALS[0])),
            artifacts.or_else(|| working_dir.map(|it| start(it, &plan.artifacts, JOURNALS[1]))),
        ];
        let given = Given::read(dir).inspect_err(|error| {
            let _ = dir.append_notice(&format!(
                "cannot read the worker's list of this node's restored files ({error}), so outdated copies of other nodes' files may be stored; requeue the job"
            ));
        });
        Observer { given: Arc::new(given.unwrap_or_default()), journals }
    }

    /// Call it as the job's user and before the listing, so that a write that is counted is also listed.
    pub fn read(&self) -> Observed {
        let recorded =
            self.journals.each_ref().map(|it| it.as_ref().map(Journal::read).unwrap_or_default());
        Observed { recorded, deleted: BTreeSet::new() }
    }
}

impl Observed {
    /// Says why renamed and deleted directories may have been missed.
    pub fn problem(&self) -> Option<&String> {
        self.recorded.iter().find_map(|it| it.problem.as_ref())
    }

    /// `path` is that in a snapshot.
    pub fn writes(&self, path: &Path) -> Writes {
        match checkpoint_path(path) {
            Some(path) => self.recorded[0].writes(path),
            None => self.recorded[1].writes(path.strip_prefix(SNAPSHOT_ARTIFACTS).unwrap_or(path)),
        }
    }

    /// `listing` has the paths of a snapshot, and no foreign ones.
    pub fn changes(&self, listing: &Listing, offset: i64) -> Changes {
        let times = || {
            listing.iter().filter(|it| it.1.inode != 0).map(|(path, it)| {
                (path, it, if it.is_kept { KEPT } else { from_nanos(it.changed) })
            })
        };
        let files = times().filter(|it| it.1.is_file()).map(|it| (it.0.clone(), it.2)).into_map();
        let directories = times().filter(|it| it.1.is_dir()).map(|it| it.0.clone()).into_set();
        let mut moves = Vec::new();
        for (recorded, prefix) in self.recorded.iter().zip(["", SNAPSHOT_ARTIFACTS]) {
            let named =
                |path: OsString| snapshot_path(prefix.as_ref(), path.as_ref()).into_os_string();
            moves.extend(recorded.moves.iter().cloned().map(|it| Move {
                from: named(it.from),
                to: it.to.map(named),
                ..it
            }));
        }
        set_boundaries(&mut moves, &files, &directories);
        let times = times().map(|it| (path_id(it.0), it.2)).into_map();
        Changes { times, moves, offset, deleted: self.deleted.clone(), moved: BTreeSet::new() }
    }
}
