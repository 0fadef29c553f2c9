//! Looks at a job's checkpoint directory and outputs, and captures a snapshot of them. Call these functions as the job's user.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Instant, SystemTime},
};

use super::{
    budget,
    busy::{Activity, Use, Writer},
    capture::Captured,
    changes::{Micros, PathId},
    given::{Given, Origins},
    location::Setup,
    manifest::Manifest,
    outputs::Output,
    select::{Choice, Watch},
    send::{Snapshot, describe},
};
use crate::agent::staging::plan::Plan;
use crate::agent::staging::user::{self, io_error};
use crate::data::attempt_dir::given::GivenFiles;
use crate::data::checkpoint_dir::{Entry, Listing, names::step};
use crate::system::process::{self, Process};
use drigs_client::blob::{self, Dir, StatCache, output::Origin};
use drigs_core::model::{Bytes, Collect as _};

#[derive(Clone, Default)]
pub struct Scanner {
    pub plan: Plan,
    pub setup: Setup,
    pub watch: Watch,
    /// The activity in each [`Output`], and what this attempt last stored of it.
    pub outputs: [(Activity, Listing); 2],
    /// How often the cluster has refused a snapshot for lack of space or quota. After the first time, snapshots have no old
    /// checkpoints, and after the second no artifacts.
    pub refusals: u32,
    /// The process below which all writers are. There is none for a job in Docker, or one whose nodes may share a directory.
    pub shim: Option<Process>,
    /// Whether the job can outlive its first process.
    pub has_ranks: bool,
    pub scanned_at: Option<Instant>,
    /// Set if the attempt's nodes are coordinated.
    pub given: Option<Arc<Given>>,
    /// A snapshot leaves these out of the working directory, because the next attempt is given them too.
    pub uploaded: Arc<GivenFiles>,
    /// Set if the job is [resumable](Plan::is_resumable).
    pub origin: Option<Origin>,
    /// See [`Gang::obsolete`](super::manifest::Gang::obsolete).
    pub obsolete: Arc<BTreeSet<(PathId, Micros)>>,
}

/// What a scan has chosen to store.
#[derive(Clone)]
pub struct Chosen {
    pub checkpoints: (Arc<Dir>, Choice),
    pub outputs: Vec<(Output, Arc<Dir>, Choice)>,
    /// Of the checkpoint directory and of the artifacts.
    pub origins: [Origins; 2],
    /// The names that the snapshot lacks, or has in an older version, although they are not part of a save in progress. By reason.
    pub omissions: BTreeMap<String, BTreeSet<String>>,
}

const ARTIFACTS: &str = "--artifacts";
const BUSY: &str = "the job had not finished writing there; any earlier stored version is kept";
const UNREADABLE: &str =
    "that was unreadable, or changed while it was read; any earlier stored version is kept";
const MAX_NAMES: usize = 20;

/// How far the clock of a file server may be ahead.
const MAX_CLOCK_SKEW: std::time::Duration = std::time::Duration::from_secs(60);

impl Scanner {
    /// Returns `None` if there is no checkpoint directory, and fails with [`blob::Error::Changed`] during a save that must be awaited.
    /// `signalled` is the time of the attempt's [stop marker](crate::data::attempt_dir::AttemptDir::stop_marker).
    pub fn scan(
        &mut self,
        writer: Writer,
        signalled: Option<SystemTime>,
    ) -> blob::Result<Option<Chosen>> {
        let path = self.plan.checkpoint_dir.clone().unwrap_or_default();
        if !path.try_exists().map_err(io_error("open", &path))? {
            return Ok(None);
        }
        let dir = Arc::new(user::open_dir(&path)?);
        let mut listing = Listing::read(&dir).map_err(io_error("read", &path))?;
        let mut origins = [self.separate(None, &mut listing), Origins::default()];
        if self.given.is_none() {
            self.watch.remove_copies(&mut listing);
        }
        let elapsed =
            self.scanned_at.replace(Instant::now()).map(|it| it.elapsed()).unwrap_or_default();
        // After the clock was set back, new checkpoints would look older than the job, and never be uploaded.
        self.watch
            .started
            .take_if(|at| at.elapsed().is_err_and(|it| it.duration() > MAX_CLOCK_SKEW));
        let (shim, is_resumable) = (self.shim, self.plan.is_resumable);
        // Call it after the listing, so that no writer has begun since.
        let prepare = |activity: &mut Activity, listing: &Listing, writer: Writer| {
            let below = |it: Process| {
                Vec::from_iter(process::subtree(it.pid).iter().map(|it| it.process.pid))
            };
            (activity.elapsed, activity.pids) = (elapsed, shim.map(below));
            // The exit status may be that of a wrapper, which the signal has killed.
            let has_saved = |at| {
                listing.checkpoints().flat_map(|it| it.files.values()).any(|it| it.changed > at)
            };
            match writer {
                Writer::Killed(_) if signalled.is_some_and(has_saved) => Writer::Stopped,
                // A working directory has small files that change all the time. Like a run by hand, the next attempt gets them as they are.
                Writer::Killed(at) if is_resumable => Writer::Failed(at),
                _ => writer,
            }
        };
        let writer = prepare(&mut self.watch.activity, &listing, writer);
        let choice = self.watch.next(&dir, listing, writer);
        // The outputs are also followed while a save is awaited, because an open log counts as one only after several scans.
        let outputs = Output::ALL.map(|output| {
            let listed = output.list(&self.plan, self.setup.results_file.as_deref())?;
            Ok(listed.map(|(dir, mut listing)| {
                if output == Output::Artifacts {
                    origins[1] = self.separate(Some(output), &mut listing);
                    self.remove_uploaded(&mut listing);
                }
                let (activity, stored) = &mut self.outputs[output as usize];
                let writer = prepare(activity, &listing, writer);
                activity.observe(&listing, stored, writer);
                (dir, listing, writer)
            }))
        });
        let choice = choice.map_err(blob::Error::Changed)?;
        let last_save = choice.last_save();
        let mut chosen = Chosen {
            checkpoints: (dir, choice.clone()),
            outputs: Vec::new(),
            origins,
            omissions: BTreeMap::new(),
        };
        chosen.note_held(&choice, &self.watch.activity, writer);
        for (output, listed) in Output::ALL.into_iter().zip(outputs) {
            let listed = listed.inspect_err(|error: &blob::Error| {
                chosen.omit(&format!("the worker {error}"), [ARTIFACTS])
            });
            let Ok(Some((dir, listing, writer))) = listed else { continue };
            let (activity, stored) = &self.outputs[output as usize];
            let independent = listing.files().map(|it| it.0.clone()).into_set();
            let mut choice = Choice { listing, independent, ..Choice::default() };
            // What can be read of a results file is used.
            choice.hold_unfinished(
                &dir,
                activity,
                if output == Output::Results { Writer::Stopped } else { writer },
                last_save,
            );
            // Without other saves, the artifacts may be the job's checkpoints. The rest of one could replace the last whole one.
            let is_cut_save = |path: &&PathBuf| {
                !activity.has(path, |it| it.is_open)
                    && path.iter().any(|it| step(&it.to_string_lossy()).is_some())
            };
            if matches!(writer, Writer::Killed(_))
                && last_save.is_none()
                && let Some(path) = choice.held.iter().find(is_cut_save)
            {
                return Err(blob::Error::Changed(path.display().to_string()));
            }
            choice.has_changed = choice.listing != *stored
                && choice.listing.files().any(|(_, it)| Some(it.changed) >= self.watch.started);
            chosen.note_held(&choice, activity, writer);
            chosen.outputs.push((output, Arc::new(dir), choice));
        }
        Ok(Some(chosen))
    }

    /// Takes the files of other nodes out of the listing of the artifacts, or else of the checkpoint directory. If that is the whole
    /// working directory, also takes out what the attempt was given.
    pub fn separate(&self, output: Option<Output>, listing: &mut Listing) -> Origins {
        let origins = match (&self.given, output) {
            (None, _) => Origins::default(),
            (Some(given), Some(output)) => given.working_dir.separate(listing, output.prefix()),
            (Some(given), None) => given.checkpoints.separate(listing, Path::new("")),
        };
        if output.is_none() && self.plan.is_resumable {
            self.remove_uploaded(listing);
            listing.directories.retain(|it, _| !self.uploaded.has_directory(it));
            let is_listed = |name: &String| {
                listing.links.contains_key(Path::new(name))
                    || listing.entries.iter().any(|it| it.name == *name)
            };
            listing.pointers = listing
                .pointers
                .clone()
                .into_iter()
                .filter(|it| is_listed(&it.0) && is_listed(&it.1))
                .collect();
        }
        origins
    }

    /// Takes what is unchanged of the [`uploaded`](Self::uploaded) files and links out of a listing of the working directory.
    fn remove_uploaded(&self, listing: &mut Listing) {
        let unchanged = listing.files().filter(|(path, it)| {
            self.uploaded.has_file(path, it.inode, it.size, [it.modified, it.changed])
        });
        listing.remove_files(&unchanged.map(|it| it.0.clone()).into_set());
        listing.links.retain(|path, target| !self.uploaded.has_link(path, target));
    }

    /// Captures what fits of `chosen`, and adds the rest to its omissions.
    pub fn capture(
        &self,
        chosen: &mut Chosen,
        known: Arc<StatCache>,
        spool: Option<File>,
    ) -> blob::Result<Snapshot> {
        let limit = self.setup.budget.unwrap_or(u64::MAX);
        let reason = match self.refusals {
            0 => format!(
                "the directory exceeds the worker's --checkpoint-budget of {}",
                Bytes(limit)
            ),
            _ => {
                String::from("the cluster has refused a larger snapshot; see `drigs storage usage`")
            }
        };
        let (dir, mut choice) = chosen.checkpoints.clone();
        chosen.origins[0].remove_obsolete(&mut choice.listing, Path::new(""), &self.obsolete);
        // Another node of a gang may not have finished the newest save.
        let depth = if self.plan.nodes > 1 { 2 } else { 1 };
        let old =
            budget::excess(&dir, &choice.listing, if self.refusals > 0 { 0 } else { limit }, depth);
        choice.listing.remove(&old);
        chosen.omit(&reason, old);
        let mut manifest = Manifest {
            location: self.setup.location.clone(),
            node: self.plan.node,
            origin: self.origin.clone().map(|it| Origin {
                deleted: self.uploaded.deleted(&dir).into_iter().map(PathBuf::into).collect(),
                ..it
            }),
            ..Manifest::default()
        };
        describe(&dir, &choice.listing, &mut manifest);
        let capture = |dir, choice, prefix: &Path, activity: &Activity| {
            Captured::new(dir, choice, prefix, activity, &known, spool.as_ref())
        };
        let mut parts = vec![capture(dir, choice, Path::new(""), &self.watch.activity)?];
        for (output, dir, mut choice) in chosen.outputs.clone() {
            chosen.origins[1].remove_obsolete(&mut choice.listing, output.prefix(), &self.obsolete);
            let size: u64 = choice.listing.entries.iter().map(Entry::size).sum();
            let (activity, _) = &self.outputs[output as usize];
            match output == Output::Artifacts && (size > limit || self.refusals > 1) {
                true => chosen.omit(&reason, [ARTIFACTS]),
                false => parts.push(capture(dir, choice, output.prefix(), activity)?),
            }
        }
        chosen.omit(UNREADABLE, parts.iter().flat_map(|it| &it.failed));
        manifest.omissions.extend(
            chosen.omissions.iter().filter_map(|(reason, it)| describe_omission(reason, it.iter())),
        );
        Ok(Snapshot { parts, spool, manifest, known, is_alone: self.plan.nodes <= 1 })
    }

    pub fn set_uploaded(&mut self, chosen: Chosen) {
        self.watch.set_uploaded(chosen.checkpoints.1);
        for (output, _, choice) in chosen.outputs {
            self.outputs[output as usize].1 = choice.listing;
        }
    }
}

impl Chosen {
    pub fn choices(&self) -> impl Iterator<Item = &Choice> {
        self.outputs.iter().map(|it| &it.2).chain([&self.checkpoints.1])
    }

    fn note_held(&mut self, choice: &Choice, activity: &Activity, writer: Writer) {
        let lasts = |it: &&PathBuf| {
            activity.has(it, Use::stays_busy)
                || (writer != Writer::Running && choice.independent.contains(*it))
        };
        self.omit(BUSY, choice.held.iter().filter(lasts));
        self.omit(UNREADABLE, &choice.listing.unreadable);
    }

    fn omit(&mut self, reason: &str, paths: impl IntoIterator<Item = impl AsRef<Path>>) {
        let names = paths.into_iter().map(|it| it.as_ref().display().to_string());
        self.omissions.entry(reason.to_owned()).or_default().extend(names);
    }
}

pub fn describe_omission<'a>(
    reason: &str,
    mut names: impl Iterator<Item = &'a String>,
) -> Option<String> {
    let first =
        Vec::from_iter(names.by_ref().take(MAX_NAMES).map(|it| format!("`{}`", it.escape_debug())))
            .join(", ");
    let more = if names.next().is_some() { " and more" } else { "" };
    (!first.is_empty()).then(|| format!("checkpoint sync left out {first}{more}, because {reason}"))
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write as _};

    use super::*;

    #[test]
    fn the_first_snapshot_after_a_wait_has_the_open_logs() {
        let (checkpoints, work) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let plan = Plan {
            checkpoint_dir: Some(checkpoints.path().into()),
            working_dir: Some(work.path().into()),
            artifacts: vec![String::from("train.log")],
            ..Plan::default()
        };
        let mut scanner = Scanner { plan, ..Scanner::default() };
        let mut log = File::create(work.path().join("train.log")).unwrap();
        log.write_all(b"step 1\n").unwrap();
        fs::write(checkpoints.path().join("model.pt"), "weights").unwrap();
        assert!(matches!(scanner.scan(Writer::Running, None), Err(blob::Error::Changed(_))));
        let chosen = scanner.scan(Writer::Running, None).unwrap().unwrap();
        let stored = Vec::from_iter(chosen.outputs[0].2.listing.files().map(|it| it.0));
        assert_eq!(stored, [Path::new("train.log")]);
    }
}
