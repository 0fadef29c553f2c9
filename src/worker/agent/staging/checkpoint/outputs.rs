//! A job's *outputs* are its artifact paths and its results file. They are part of each snapshot, so that they continue across attempts.

use std::{
    collections::BTreeSet,
    fs::Permissions,
    io::{self, Read},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use futures::TryStreamExt as _;

use super::{manifest::Manifest, restore::Enter};
use crate::agent::staging::glob;
use crate::agent::staging::plan::Plan;
use crate::agent::staging::user::{self, WorkingDir, io_error};
use crate::data::checkpoint_dir::{Listing, open};
use crate::data::{curves::history, results};
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Dir, Entry, Extractor, Kind, Limits, Sink, Tree};
use drigs_core::model::{Collect as _, TreeRef};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Artifacts,
    Results,
}

/// Passes on the entries below `prefix`, without it.
struct Restorer<'a> {
    prefix: &'a Path,
    /// A directory that outlasts attempts. Its newer files stay.
    lasting: Option<&'a Dir>,
    kept: BTreeSet<PathBuf>,
    attributes: std::vec::IntoIter<(SystemTime, u32)>,
    extractor: Extractor,
    written: Vec<(PathBuf, (SystemTime, u32))>,
}

impl Output {
    pub const ALL: [Output; 2] = [Output::Artifacts, Output::Results];

    /// Returns the output's directory in a snapshot.
    pub fn prefix(self) -> &'static Path {
        Path::new(match self {
            Output::Artifacts => blob::SNAPSHOT_ARTIFACTS,
            Output::Results => blob::SNAPSHOT_RESULTS,
        })
    }

    /// Lists the output, or returns `None` if the job has none. Call it as the job's user.
    pub fn list(
        self,
        plan: &Plan,
        results_file: Option<&Path>,
    ) -> blob::Result<Option<(Dir, Listing)>> {
        match (self, &plan.working_dir, results_file) {
            (Output::Artifacts, Some(path), _) if !plan.artifacts.is_empty() => {
                list_artifacts(plan, path).map(Some)
            }
            (Output::Results, _, Some(file)) => {
                let names = [results::FILE, history::FILE].into_iter();
                let names = Vec::from_iter(
                    names.filter(|it| file.with_file_name(it).is_file()).map(PathBuf::from),
                );
                if names.is_empty() {
                    return Ok(None);
                }
                let dir = user::open_dir(&file.with_file_name(""))?;
                let listing = Listing::read_below(&dir, names).map_err(io_error("read", file))?;
                Ok(Some((dir, listing)))
            }
            (Output::Artifacts | Output::Results, ..) => Ok(None),
        }
    }
}

/// Lists the artifacts without the checkpoint directory, which has its own rules.
fn list_artifacts(plan: &Plan, path: &Path) -> blob::Result<(Dir, Listing)> {
    let top = WorkingDir::open(path, plan.alias.clone())?;
    let mut listing = list_named(plan, &top)?;
    if let Some(inner) = inner_checkpoint_dir(plan, &top) {
        listing.remove_files(
            &listing.files().map(|it| it.0).filter(|it| it.starts_with(&inner)).cloned().into_set(),
        );
        listing.directories.retain(|it, _| !it.starts_with(&inner));
        listing.links.retain(|it, _| !it.starts_with(&inner));
    }
    Ok((top.dir, listing))
}

/// Returns the path of the checkpoint directory in the working directory, if it is there.
pub fn inner_checkpoint_dir(plan: &Plan, top: &WorkingDir) -> Option<PathBuf> {
    top.root().resolve(plan.checkpoint_dir.as_deref()?).ok().flatten()
}

/// Lists everything that `--artifacts` names.
pub fn list_named(plan: &Plan, top: &WorkingDir) -> blob::Result<Listing> {
    let (root, mut paths) = (top.root(), Vec::new());
    let resolve = |path: &Path| root.resolve(path).ok().flatten();
    for pattern in &plan.artifacts {
        for found in glob::expand(root, Path::new(pattern))? {
            // An artifact that is a link stands for its target.
            paths.extend(resolve(&found));
            let parent = found.parent().and_then(resolve);
            paths.extend(parent.zip(found.file_name()).map(|(parent, name)| parent.join(name)));
        }
    }
    paths.sort();
    paths.dedup_by(|later, earlier| later.starts_with(earlier));
    let listed = if paths == [PathBuf::new()] {
        Listing::read(&top.dir)
    } else {
        Listing::read_below(&top.dir, paths)
    };
    let mut listing =
        listed.map_err(io_error("read", plan.working_dir.clone().unwrap_or_default()))?;
    listing.entries.retain(|it| it.all_files().next().is_some());
    for (link, target) in listing.links.iter_mut().filter(|(_, it)| it.is_absolute()) {
        if let Some(inside) = resolve(target) {
            *target = blob::link_target(&link.with_file_name(""), &inside);
        }
    }
    Ok(listing)
}

/// Writes an output from one tree of a snapshot into the directory that `enter` opens. `is_new` says that the attempt has created it.
/// Only the results of the same `node` are written, and nothing at the paths that are `kept`.
pub async fn restore(
    store: &Arc<dyn ChunkStore>,
    stored: TreeRef,
    node: u32,
    output: Output,
    enter: Enter,
    is_new: bool,
    kept: BTreeSet<PathBuf>,
) -> blob::Result<()> {
    let (tree, prefix) = (Tree::open(store, stored.root).await?, output.prefix());
    let manifest = Manifest::read(&tree).await?;
    let (mut all, mut entries) =
        (manifest.attributes.iter().chain(&manifest.output_attributes), tree.entries());
    let mut attributes = Vec::new();
    while let Some(Entry { path, kind }) = entries.try_next().await?.map(|it| it.entry) {
        if !matches!(kind, Kind::Symlink { .. }) {
            attributes.extend(all.next().filter(|_| path.starts_with(prefix)));
        }
    }
    if (output == Output::Results && manifest.node != node) || attributes.is_empty() {
        return Ok(());
    }
    let write = move |download: blob::Download| {
        let dir = enter()?;
        let (extractor, lasting) =
            (Extractor::new(&dir, Limits::default())?, (!is_new).then_some(&dir));
        let mut restorer = Restorer {
            prefix,
            lasting,
            kept,
            attributes: attributes.into_iter(),
            extractor,
            written: Vec::new(),
        };
        download.copy_to(&mut restorer)?;
        restorer.extractor.finish()?;
        for (path, (at, mode)) in restorer.written.into_iter().rev() {
            let set = || -> io::Result<()> {
                let file = open(&dir, &path)?;
                // A container may run as another user than the worker's.
                let mode = if output == Output::Results { 0o666 } else { mode & 0o777 };
                file.set_modified(at)
                    .and_then(|()| file.set_permissions(Permissions::from_mode(mode)))
            };
            // A shared file system may lack these attributes.
            let _ = set();
        }
        Ok(())
    };
    tree.download(prefix, write).await
}

impl Sink for Restorer<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> blob::Result<()> {
        let Ok(path) = entry.path.strip_prefix(self.prefix) else { return Ok(()) };
        let own =
            if matches!(entry.kind, Kind::Symlink { .. }) { None } else { self.attributes.next() };
        let local =
            self.lasting.and_then(|it| it.symlink_metadata(path).and_then(|it| it.modified()).ok());
        if path.ancestors().any(|it| self.kept.contains(it))
            || local.is_some_and(|local| own.is_none_or(|(at, _)| local.into_std() >= at))
        {
            return Ok(());
        }
        self.written.extend(own.map(|it| (path.to_owned(), it)));
        self.extractor.add(&Entry { path: path.to_owned(), kind: entry.kind.clone() }, contents)
    }
}
