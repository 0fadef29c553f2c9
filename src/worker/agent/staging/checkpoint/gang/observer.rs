//! Looks at what one node of a gang has done to its checkpoint directory and its artifacts.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use super::super::{
    changes::{Changes, Move, micros, set_boundaries, time_ids},
    given::{Files, Given, Origins},
    outputs::{self, Output},
    scan::{Chosen, Scanner},
    verdict::Status,
};
use super::{
    contents::{Contents, Section},
    journal::{Journal, Recorded},
    tally::{Survey, Tally},
};
use crate::agent::staging::plan::Plan;
use crate::agent::staging::user::{self, WorkingDir};
use crate::data::attempt_dir::AttemptDir;
use crate::data::checkpoint_dir::Listing;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, snapshot_path};
use drigs_core::model::{BlobKind, Collect as _, TreeRef};

/// The logs of the [`Observer::journals`], in the attempt's directory.
pub const JOURNALS: [&str; 2] = ["checkpoint-moves.jsonl", "artifact-moves.jsonl"];

#[derive(Clone)]
pub struct Observer {
    pub given: Arc<Given>,
    /// Of the checkpoint directory and of the working directory.
    journals: [Option<Journal>; 2],
}

/// Which paths of a restored snapshot belong to this node. The first node also takes over those of the nodes that the attempt lacks.
#[derive(Default)]
pub struct Ownership {
    own: BTreeSet<PathBuf>,
    others: BTreeSet<PathBuf>,
}

/// What a node has saved, and how the files of its last scan differ from those that it was given.
#[derive(Clone, Default)]
pub struct Look {
    pub status: Status,
    pub changes: Changes,
    /// Why renamed and deleted directories may have been missed.
    pub problem: Option<String>,
}

impl Ownership {
    pub async fn read(
        store: &Arc<dyn ChunkStore>,
        stored: &[TreeRef],
        plan: &Plan,
    ) -> blob::Result<Ownership> {
        let mut found = Ownership::default();
        for tree in stored {
            let Contents { items, manifest } =
                Contents::read(store, tree.root, BlobKind::Checkpoint).await?;
            let is_own =
                manifest.node == plan.node || (plan.node == 0 && manifest.node >= plan.nodes);
            let paths = if is_own { &mut found.own } else { &mut found.others };
            paths.extend(
                items
                    .into_iter()
                    .filter(|it| it.section() != Section::Other)
                    .map(|it| it.entry.path),
            );
        }
        Ok(found)
    }

    /// Whether this node has files at or below `name`.
    pub fn has_share_of(&self, name: &str) -> bool {
        let stored = snapshot_path(Path::new(""), Path::new(name));
        self.own.range(stored.clone()..).next().is_some_and(|it| it.starts_with(&stored))
    }

    /// Lists the directories of an attempt that is about to start. What cannot be listed counts as written by the attempt. Call it as
    /// the job's user.
    pub fn list_given(&self, plan: &Plan, open: &dyn Fn(&Path) -> Option<blob::Dir>) -> Given {
        let is_foreign = |path: &Path| self.others.contains(path) && !self.own.contains(path);
        let is_foreign_checkpoint = |path: &Path| is_foreign(&snapshot_path(Path::new(""), path));
        let mut given = Given::default();
        if let Some(listing) =
            plan.checkpoint_dir.as_ref().and_then(|it| Listing::read(&open(it)?).ok())
        {
            given.checkpoints = Files::new(&listing, Path::new(""), &is_foreign_checkpoint);
        }
        let names = plan.working_dir.iter().chain(&plan.alias).cloned().collect();
        if let Some(top) =
            plan.working_dir.as_ref().and_then(|it| Some(WorkingDir { dir: open(it)?, names }))
            && let Ok(listing) = outputs::list_named(plan, &top)
        {
            let (prefix, inner) =
                (Output::Artifacts.prefix(), outputs::inner_checkpoint_dir(plan, &top));
            given.working_dir = Files::new(&listing, prefix, &|path| match inner
                .as_ref()
                .and_then(|it| path.strip_prefix(it).ok())
            {
                Some(below) => is_foreign_checkpoint(below),
                None => is_foreign(&prefix.join(path)),
            });
        }
        given
    }
}

impl Observer {
    /// Begins to follow the job's directories. Blocks.
    pub fn start(dir: &AttemptDir, plan: &Plan) -> Observer {
        let start = |root: &PathBuf, patterns: &[String], name: &str| {
            Journal::start(root.clone(), patterns, &dir.path().join(name), plan.account.clone())
        };
        let working_dir = plan.working_dir.as_ref().filter(|_| !plan.artifacts.is_empty());
        let journals = [
            plan.checkpoint_dir.as_ref().map(|it| start(it, &[], JOURNALS[0])),
            working_dir.map(|it| start(it, &plan.artifacts, JOURNALS[1])),
        ];
        let given = Given::read(dir).inspect_err(|error| {
            let _ = dir.append_notice(&format!(
                "cannot read the worker's list of this node's restored files ({error}), so outdated copies of other nodes' files may be stored; requeue the job"
            ));
        });
        Observer { given: Arc::new(given.unwrap_or_default()), journals }
    }

    /// Lists the directories again, and compares them with what the last scan has `chosen`. Call it as the job's user.
    pub fn look(&self, scanner: &Scanner, tally: &mut Tally, chosen: Option<&Chosen>) -> Look {
        // A write that is counted must be in the listing.
        let recorded =
            self.journals.each_ref().map(|it| it.as_ref().map(Journal::read).unwrap_or_default());
        let read = |path: &PathBuf| {
            let dir = user::open_dir(path).ok()?;
            Listing::read(&dir).ok().map(|it| (dir, it))
        };
        let listed = [
            (None, scanner.plan.checkpoint_dir.as_ref().and_then(read)),
            (Some(Output::Artifacts), Output::Artifacts.list(&scanner.plan, None).ok().flatten()),
        ];
        let listed = listed.map(|(output, it)| {
            it.map(|(dir, mut listing)| (scanner.separate(output, &mut listing), dir, listing))
        });
        let prefixes = [Path::new(""), Output::Artifacts.prefix()];
        let artifacts =
            chosen.and_then(|it| it.outputs.iter().find(|it| it.0 == Output::Artifacts));
        let choices =
            [chosen.map(|it| &it.checkpoints.1.listing), artifacts.map(|it| &it.2.listing)];
        let activities = [&scanner.watch.activity, &scanner.outputs[Output::Artifacts as usize].0];
        let (mut surveys, mut changes) = (Vec::new(), Changes::default());
        for (index, (origins, dir, listing)) in
            listed.iter().enumerate().filter_map(|it| Some((it.0, it.1.as_ref()?)))
        {
            let (prefix, recorded, activity) =
                (prefixes[index], &recorded[index], activities[index]);
            surveys.push(Survey {
                dir,
                prefix,
                listing,
                origins,
                recorded,
                activity,
                chosen: choices[index],
            });
            if let Some(chosen) = chosen {
                add_changes(
                    &mut changes,
                    prefix,
                    (listing, origins),
                    &chosen.origins[index],
                    recorded,
                );
            }
        }
        let now = micros(SystemTime::now());
        let status = Status {
            at: now,
            has_files: chosen.is_some(),
            has_changed: chosen.is_some_and(|it| it.choices().any(|it| it.has_changed)),
            series: tally.update(&surveys, now),
            ..Status::default()
        };
        Look { status, changes, problem: recorded.into_iter().find_map(|it| it.problem) }
    }

    /// Returns the changes to the artifacts of a job that has exited, the foreign paths among them, and the path of the checkpoint
    /// directory in the working directory. Call it as the job's user.
    pub fn look_at_artifacts(
        &self,
        plan: &Plan,
    ) -> blob::Result<(Look, BTreeSet<PathBuf>, Option<PathBuf>)> {
        let top =
            WorkingDir::open(&plan.working_dir.clone().unwrap_or_default(), plan.alias.clone())?;
        let (mut listing, prefix) = (outputs::list_named(plan, &top)?, Output::Artifacts.prefix());
        let origins = self.given.working_dir.separate(&mut listing, prefix);
        let recorded = self.journals[1].as_ref().map(Journal::read).unwrap_or_default();
        let mut changes = Changes::default();
        add_changes(&mut changes, prefix, (&listing, &origins), &origins, &recorded);
        let look = Look { changes, problem: recorded.problem, ..Look::default() };
        Ok((look, origins.removed, outputs::inner_checkpoint_dir(plan, &top)))
    }
}

/// Adds the changes of one directory, whose `uploaded` files a snapshot has below `prefix`. `current` is its latest listing.
fn add_changes(
    changes: &mut Changes,
    prefix: &Path,
    current: (&Listing, &Origins),
    uploaded: &Origins,
    recorded: &Recorded,
) {
    let (listing, Origins { times, .. }) = current;
    let files = listing.files().filter_map(|(path, _)| Some((path.clone(), *times.get(path)?)));
    let (files, mut moves): (BTreeMap<_, _>, _) = (files.into_map(), recorded.moves.clone());
    set_boundaries(&mut moves, &files, &listing.directories.keys().cloned().into_set());
    let named = |path: OsString| snapshot_path(prefix, path.as_ref()).into_os_string();
    changes.moves.extend(moves.into_iter().map(|it| Move {
        from: named(it.from),
        to: it.to.map(named),
        ..it
    }));
    changes.times.extend(time_ids(prefix, &uploaded.times));
    changes.deleted.extend(&uploaded.deleted);
}
