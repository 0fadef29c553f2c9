//! Compares the upload of a resumed job, and the files that the original has left, with the original's upload. Only contents count.
//!
//! An *edit* is a path at which the two uploads differ. The new upload decides there, and the old files everywhere else. An edit is a
//! *conflict* if the original job has also changed that path, and in another way.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    path::{Path, PathBuf},
};

use super::entry::{Entry, Kind, Sink, copy_contents};
use super::error::{Error, Result};
use super::layer::{Content, Item, Layer};
use super::snapshot::{SNAPSHOT_ARTIFACTS, checkpoint_path};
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

    fn touched<'a>(&self, layers: &'a [Layer]) -> Vec<(&'a PathBuf, &'a Item)> {
        layers.iter().flat_map(|it| &it.items).filter(|it| self.0.contains_key(it.0)).collect()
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
        for (path, item) in self.touched(layers) {
            let left = Version::of(item).await?;
            *found.entry(path.clone()).or_insert(true) &= left.is_some() && left == self.0[path][1];
        }
        Ok(found.into_iter().filter(|it| it.1).map(|it| it.0).collect())
    }

    /// Checks that no edit conflicts with `layers`, which the job `original` has left.
    ///
    /// # Errors
    /// [`Error::Refused`] names the conflicts and the ways out. Otherwise a tree cannot be read.
    pub async fn check(&self, layers: &[Layer], original: impl std::fmt::Display) -> Result<()> {
        let mut conflicts = BTreeSet::new();
        for (path, item) in self.touched(layers) {
            // The user may only have removed a fetched copy of a file that an earlier job wrote.
            let loses_output =
                item.attributes.is_some_and(|it| it.is_inherited) && self.0[path][1].is_none();
            if loses_output || !self.0[path].contains(&Version::of(item).await?) {
                conflicts.insert(path);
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

impl Version {
    /// Reads a file's contents. A deletion has no version.
    pub(super) async fn of(item: &Item) -> Result<Option<Version>> {
        Ok(Some(match &item.content {
            Content::Directory => Version::Directory,
            Content::File(it) => Version::File(it.hash().await?),
            Content::Local(file) => {
                let (open, mut hasher) = (file.open.clone(), blake3::Hasher::new());
                let failed = |error| Error::io("cannot read an output file", error);
                let hash = move || Ok(hasher.update_reader(open()?).map_err(failed)?.finalize());
                Version::File(super::on_thread(hash).await?)
            }
            Content::Symlink(target) => Version::Link(target.clone()),
            Content::Deleted => return Ok(None),
        }))
    }
}

/// Returns what the `snapshot` with which the task `index` of `spec` starts puts into its working directory. Any of that may be inherited.
pub fn in_working_dir(snapshot: &Layer, spec: &JobSpec, index: u32) -> Layer {
    let synced = synced_dir(spec, index);
    let mut layer = snapshot.select(|stored| match stored.strip_prefix(SNAPSHOT_ARTIFACTS) {
        Ok(artifact) => Some(artifact.to_owned()),
        Err(_) => Some(synced.as_ref()?.join(checkpoint_path(stored)?)),
    });
    layer
        .items
        .values_mut()
        .flat_map(|it| &mut it.attributes)
        .for_each(|it| it.is_inherited = true);
    layer
}

/// Returns the directory that the snapshots of the task `index` mirror, if that is in its working directory.
pub fn synced_dir(spec: &JobSpec, index: u32) -> Option<PathBuf> {
    if spec.remote().resumable {
        return Some(PathBuf::new());
    }
    let dir = spec.checkpoint.as_ref()?.dir.as_ref().filter(|_| spec.remote().checkpoint_sync)?;
    super::entry::relative_path(Path::new(&spec.task_dir(dir, index))).ok()
}
