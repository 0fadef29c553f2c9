//! Tells the files that a node of a gang has written from those that it was given.
//!
//! Every node is given the files of all nodes. A *foreign* file is an unchanged one that came from another node's layer. It belongs to
//! that node, which may have replaced it since, and so is never uploaded from here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::changes::{PathId, from_nanos, hash, path_id};
use crate::agent::staging::{capture::look::list_artifacts, plan::Plan, user::WorkingDir};
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::data::checkpoint_dir::listing::{Listing, list};
use drigs_client::blob::{Dir, Layer, SNAPSHOT_ARTIFACTS, snapshot_path};
use drigs_core::model::Collect as _;

const FILE: &str = "given.json";

/// The files with which an attempt began. Saved to disk to survive a restart, so fields may be added but never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Given {
    pub checkpoints: Files,
    /// The artifacts, including a checkpoint directory among them.
    pub working_dir: Files,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Files {
    /// Each path, as it would be named in a snapshot, with its parent.
    parents: BTreeMap<PathId, PathId>,
    /// Whether each [identity](identities) is that of a foreign file.
    identities: BTreeMap<u64, bool>,
}

/// Whether the `layer` of a snapshot belongs to this node. The first node also takes over those of the nodes that the attempt lacks.
pub fn is_own(layer: &Layer, node: u32, nodes: u32) -> bool {
    layer.about.node == node || (node == 0 && layer.about.node >= nodes)
}

impl Given {
    /// Lists the directories of an attempt that is about to start from `snapshot`. What cannot be listed counts as written by the
    /// attempt. Call it as the job's user.
    pub fn list(plan: &Plan, snapshot: &[Layer], open: &dyn Fn(&Path) -> Option<Dir>) -> Given {
        let is_foreign = |path: PathBuf| {
            let owners = || snapshot.iter().filter(|it| it.items.contains_key(&path));
            owners().next().is_some() && !owners().any(|it| is_own(it, plan.node, plan.nodes))
        };
        let (mut given, top, prefix) =
            (Given::default(), Path::new(""), Path::new(SNAPSHOT_ARTIFACTS));
        if let Some(listing) =
            plan.checkpoint_dir.as_ref().and_then(|it| list(&open(it)?, &[top.into()]).ok())
        {
            given.checkpoints = Files::new(&listing, top, &|it| is_foreign(snapshot_path(top, it)));
        }
        let names = plan.working_dir.iter().cloned().chain(plan.aliases()).collect();
        if let Some(dir) =
            plan.working_dir.as_ref().and_then(|it| Some(WorkingDir { dir: open(it)?, names }))
            && let Ok(listing) = list_artifacts(&dir, &plan.artifacts)
        {
            let inner = plan.inner_checkpoint_dir(&dir);
            given.working_dir = Files::new(&listing, prefix, &|path| {
                let below = inner.as_ref().and_then(|it| path.strip_prefix(it).ok());
                is_foreign(below.map_or_else(|| prefix.join(path), |it| snapshot_path(top, it)))
            });
        }
        given
    }

    /// Returns the default for an attempt without the record.
    pub fn read(dir: &AttemptDir) -> io::Result<Given> {
        match fs::read(dir.path().join(FILE)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Given::default()),
            Err(error) => Err(error),
        }
    }

    pub fn write(&self, dir: &Path) -> io::Result<()> {
        create_private(&dir.join(FILE))?.write_all(&serde_json::to_vec(self)?)
    }
}

impl Files {
    /// Records `listing`, which a snapshot has below `prefix`. `is_foreign` gets the paths of the listing.
    fn new(listing: &Listing, prefix: &Path, is_foreign: &dyn Fn(&Path) -> bool) -> Files {
        let mut files = Files::default();
        for (path, identity) in identities(listing) {
            let named = snapshot_path(prefix, path);
            files.parents.insert(path_id(&named), named.parent().map_or(0, path_id));
            files.identities.insert(identity, is_foreign(path));
        }
        files
    }

    /// Takes the foreign paths out of `listing` and returns them, and marks the kept ones. Also returns the given paths that are gone.
    pub fn separate(
        &self,
        listing: &mut Listing,
        prefix: &Path,
    ) -> (BTreeSet<PathBuf>, BTreeSet<PathId>) {
        let (mut foreign, mut gone) = (BTreeSet::new(), self.parents.keys().copied().into_set());
        let given = identities(listing).filter(|_| !self.parents.is_empty()).filter_map(
            |(path, identity)| {
                gone.remove(&path_id(&snapshot_path(prefix, path)));
                Some((path.clone(), *self.identities.get(&identity)?))
            },
        );
        for (path, is_foreign) in Vec::from_iter(given) {
            match is_foreign {
                true => foreign.extend(listing.remove_entry(&path).map(|it| it.0)),
                false => _ = listing.entry(path).and_modify(|it| it.is_kept = true),
            }
        }
        (foreign, gone)
    }
}

/// Returns each path with a hash that changes if it is written, replaced or renamed. Renaming its directory does not change the hash, and
/// neither does a new hard link or mode.
fn identities(listing: &Listing) -> impl Iterator<Item = (&PathBuf, u64)> {
    listing.iter().filter(|it| it.1.inode != 0).filter_map(|(path, it)| {
        let (parent, name) = (path.parent()?, path_id(path.file_name()?.as_ref()));
        let above = listing.get(parent).filter(|_| !parent.as_os_str().is_empty());
        let parent = above.map_or_else(|| path_id(parent), |it| it.inode);
        let numbers = [it.inode, it.size, from_nanos(it.modified)].map(u64::to_le_bytes);
        let rest = it
            .target
            .as_ref()
            .map_or(numbers.as_flattened(), |it| it.as_os_str().as_encoded_bytes());
        Some((path, hash(&[&parent.to_le_bytes(), &name.to_le_bytes(), rest].concat())))
    })
}
