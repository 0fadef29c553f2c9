//! Compares the upload of a resumed job, and the files that the original has left, with the original's upload. Only contents count.
//!
//! An *edit* is a path at which the two uploads differ. The new upload decides there, and the old files everywhere else. An edit is a
//! *conflict* if the original job has also changed that path, and in another way.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    path::{Path, PathBuf},
};

use futures::TryStreamExt as _;
use serde::Deserialize;

use super::entry::{Entry, Kind, Sink, copy_contents};
use super::error::{Error, Result};
use super::output::{Manifest, Origin, read_json};
use super::snapshot::{SNAPSHOT_ARTIFACTS, SNAPSHOT_MANIFEST, checkpoint_path};
use super::tree::Tree;
use drigs_core::model::{Collect as _, JobSpec};

/// Maximum number of conflicts that an error names.
const MAX_NAMED: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Version {
    File(blake3::Hash),
    Link(PathBuf),
    Directory,
    /// Differs from every other.
    Unknown,
}

/// The files and links of an upload.
#[derive(Debug, Default)]
pub struct Versions(BTreeMap<PathBuf, Version>);

/// The original and the new version of each edit.
#[derive(Debug, Default)]
pub struct Edits(BTreeMap<PathBuf, [Option<Version>; 2]>);

/// A tree from which a working directory is restored.
#[derive(Debug)]
pub struct Layer {
    tree: Tree,
    layout: Layout,
    /// What the job has deleted, and the links that the tree lacks.
    others: BTreeMap<PathBuf, Option<Version>>,
    /// For each file and directory of the tree, whether an earlier attempt wrote it. If that is not known, it may have.
    inherited: Vec<bool>,
}

#[derive(Debug)]
enum Layout {
    WorkingDir,
    /// `synced` is the result of [`synced_dir`].
    Snapshot {
        synced: Option<PathBuf>,
    },
}

impl Layout {
    /// Returns the path in the working directory of a tree's entry, if it belongs there.
    fn place(&self, stored: &Path) -> Option<PathBuf> {
        let Layout::Snapshot { synced } = self else { return Some(stored.to_owned()) };
        match stored.strip_prefix(SNAPSHOT_ARTIFACTS) {
            Ok(artifact) => Some(artifact.to_owned()),
            Err(_) => Some(synced.as_ref()?.join(checkpoint_path(stored)?)),
        }
    }
}

impl Versions {
    /// Reads the whole tree.
    ///
    /// # Errors
    /// It cannot be read.
    pub async fn of(tree: &Tree) -> Result<Versions> {
        let read = |download: super::download::Download| {
            let mut versions = Versions::default();
            download.copy_to(&mut versions).map(|()| versions)
        };
        tree.download(Path::new(""), read).await
    }
}

impl Sink for Versions {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        let version = match &entry.kind {
            Kind::Directory => return Ok(()),
            Kind::Symlink { target } => Version::Link(target.clone()),
            Kind::File { .. } => {
                let mut hasher = blake3::Hasher::new();
                copy_contents(entry, contents, &mut |data| {
                    hasher.update(data);
                    Ok(())
                })?;
                Version::File(hasher.finalize())
            }
        };
        self.0.insert(entry.path.clone(), version);
        Ok(())
    }
}

impl Edits {
    pub fn between(Versions(mut original): Versions, Versions(new): Versions) -> Edits {
        let pair = |(path, version)| {
            let old = original.remove(&path);
            (path, [old, Some(version)])
        };
        let mut all = new.into_iter().map(pair).filter(|(_, [old, new])| old != new).into_map();
        all.extend(original.into_iter().map(|(path, old)| (path, [Some(old), None])));
        Edits(all)
    }

    pub fn paths(&self) -> BTreeSet<PathBuf> {
        self.0.keys().cloned().into_set()
    }

    /// Adds files that are new, and whose contents do not matter.
    pub fn add(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        self.0.extend(paths.into_iter().map(|it| (it, [None, Some(Version::Unknown)])));
    }

    /// Returns the edits that equal what `layers` have, such as a checkpoint that the user has fetched. They remain output files.
    ///
    /// # Errors
    /// A tree cannot be read.
    pub async fn shared_with(&self, layers: &[Layer]) -> Result<BTreeSet<PathBuf>> {
        let mut found = BTreeMap::new();
        for layer in layers.iter().filter(|_| !self.0.is_empty()) {
            for (path, (left, _)) in layer.versions(&|it| self.0.contains_key(it)).await? {
                let is_equal = left.is_some() && left == self.0[&path][1];
                *found.entry(path).or_insert(true) &= is_equal;
            }
        }
        Ok(found.into_iter().filter(|it| it.1).map(|it| it.0).collect())
    }

    /// Checks that no edit conflicts with `layers`, which the job `original` has left.
    ///
    /// # Errors
    /// [`Error::Refused`] names the conflicts and the ways out. Otherwise a tree cannot be read.
    pub async fn check(&self, layers: &[Layer], original: impl std::fmt::Display) -> Result<()> {
        let mut conflicts = BTreeSet::new();
        for layer in layers.iter().filter(|_| !self.0.is_empty()) {
            for (path, (left, is_inherited)) in
                layer.versions(&|it| self.0.contains_key(it)).await?
            {
                // The user may only have removed a fetched copy of a file that an earlier job wrote.
                let loses_output = is_inherited && self.0[&path][1].is_none();
                if loses_output || !self.0[&path].contains(&left) {
                    conflicts.insert(path);
                }
            }
        }
        let Some(first) = conflicts.first() else { return Ok(()) };
        let names = conflicts.iter().take(MAX_NAMED).map(|it| format!("`{}`", it.display()));
        let more =
            conflicts.len().checked_sub(MAX_NAMED + 1).map(|it| format!(" and {} more", it + 1));
        Err(Error::Refused(format!(
            "both job {original} and your new files have changed {}{}. To keep yours, add --prefer-upload; to keep the job's, undo your change, or fetch its version with `drigs cp {original}:{} DEST`",
            Vec::from_iter(names).join(", "),
            more.unwrap_or_default(),
            first.display()
        )))
    }
}

impl Layer {
    /// `manifest` is that of the tree.
    pub fn of_output(tree: Tree, manifest: Option<&Manifest>) -> Layer {
        let deleted = manifest.iter().flat_map(|it| it.origin.deleted_paths()).map(|it| (it, None));
        let links = manifest.iter().flat_map(|it| &it.links);
        let links = links.map(|(path, to)| (path.into(), Some(Version::Link(to.into()))));
        let inherited = manifest.iter().flat_map(|it| &it.attributes).map(|it| it.2).collect();
        Layer {
            tree,
            layout: Layout::WorkingDir,
            others: deleted.chain(links).into_map(),
            inherited,
        }
    }

    /// Reads a tree of the snapshot with which the task `index` of `spec` starts.
    ///
    /// # Errors
    /// The tree cannot be read.
    pub async fn of_snapshot(tree: Tree, spec: &JobSpec, index: u32) -> Result<Layer> {
        #[derive(Deserialize)]
        struct Known {
            origin: Option<Origin>,
        }
        let manifest = tree.last_file(Path::new(SNAPSHOT_MANIFEST)).await?;
        let Known { origin } = read_json(&tree, manifest).await?;
        let others = origin.iter().flat_map(Origin::deleted_paths).map(|it| (it, None)).into_map();
        let layout = Layout::Snapshot { synced: synced_dir(spec, index) };
        Ok(Layer { tree, layout, others, inherited: Vec::new() })
    }

    /// Returns what the layer puts at the `wanted` paths of the working directory. `None` is a deletion. The flag is that of
    /// [`Self::inherited`].
    pub(super) async fn versions(
        &self,
        wanted: &(dyn Fn(&Path) -> bool + Sync),
    ) -> Result<BTreeMap<PathBuf, (Option<Version>, bool)>> {
        let others = self.others.iter().filter(|it| wanted(it.0));
        let mut found = others.map(|(path, it)| (path.clone(), (it.clone(), false))).into_map();
        let (mut entries, mut inherited) = (self.tree.entries(), self.inherited.iter());
        while let Some(listed) = entries.try_next().await? {
            let Entry { path, kind } = listed.entry;
            let is_inherited =
                !matches!(kind, Kind::Symlink { .. }) && *inherited.next().unwrap_or(&true);
            let Some(path) = self.layout.place(&path).filter(|it| wanted(it)) else {
                continue;
            };
            let version = match kind {
                Kind::Directory => Version::Directory,
                Kind::Symlink { target } => Version::Link(target),
                Kind::File { size, .. } => {
                    let mut hasher = blake3::Hasher::new();
                    let mut pieces = self.tree.read(listed.offset..listed.offset + size);
                    while let Some(piece) = pieces.try_next().await? {
                        hasher.update(&piece);
                    }
                    Version::File(hasher.finalize())
                }
            };
            found.insert(path, (Some(version), is_inherited));
        }
        Ok(found)
    }
}

/// Returns the directory that the snapshots of the task `index` mirror, if that is in its working directory.
pub fn synced_dir(spec: &JobSpec, index: u32) -> Option<PathBuf> {
    if spec.remote().resumable {
        return Some(PathBuf::new());
    }
    let dir = spec.checkpoint.as_ref()?.dir.as_ref().filter(|_| spec.remote().checkpoint_sync)?;
    super::entry::relative_path(Path::new(&spec.task_dir(dir, index))).ok()
}
