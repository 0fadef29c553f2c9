//! Tells the files that a node of a gang has written from those that it was given.
//!
//! Every node is given the files of all nodes. A *foreign* file is an unchanged one that came from another node's tree. It belongs to
//! that node, which may have replaced it since, and so is never uploaded from here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::changes::{KEPT, Micros, PathId, hash, micros, path_id};
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::data::checkpoint_dir::{Listing, Version};
use drigs_client::blob::snapshot_path;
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

/// Where the files of a listing come from.
#[derive(Clone, Debug, Default)]
pub struct Origins {
    /// When each remaining file and directory was written, or [`KEPT`]. Of the links, only the kept ones are here.
    pub times: BTreeMap<PathBuf, Micros>,
    /// What was taken out of the listing.
    pub removed: BTreeSet<PathBuf>,
    pub deleted: BTreeSet<PathId>,
}

impl Given {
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
    pub fn new(listing: &Listing, prefix: &Path, is_foreign: &dyn Fn(&Path) -> bool) -> Files {
        let mut files = Files::default();
        for (path, identity, _) in identities(listing) {
            let named = snapshot_path(prefix, path);
            files.parents.insert(path_id(&named), named.parent().map_or(0, path_id));
            files.identities.insert(identity, is_foreign(path));
        }
        files
    }

    /// Takes the foreign files out of `listing`.
    pub fn separate(&self, listing: &mut Listing, prefix: &Path) -> Origins {
        let (mut origins, mut absent) =
            (Origins::default(), self.parents.keys().copied().into_set());
        for (path, identity, version) in identities(listing) {
            let (id, given) =
                (path_id(&snapshot_path(prefix, path)), self.identities.get(&identity));
            let time = given.map(|_| KEPT).or(version.map(|it| micros(it.changed)));
            absent.remove(&id);
            if given == Some(&true) {
                origins.removed.insert(path.clone());
            } else {
                origins.times.extend(time.map(|it| (path.clone(), it)));
            }
        }
        let unreadable =
            listing.unreadable.iter().map(|it| path_id(&snapshot_path(prefix, it))).into_set();
        let is_hidden = |id: &PathId| {
            std::iter::successors(Some(id), |it| self.parents.get(it))
                .any(|it| unreadable.contains(it))
        };
        origins.deleted = absent.into_iter().filter(|it| !is_hidden(it)).into_set();
        let is_own = |path: &str| !origins.removed.contains(Path::new(path));
        listing.entries.retain(|it| it.all_files().next().is_some() || is_own(&it.name));
        listing.remove_files(&origins.removed);
        listing.directories.retain(|path, _| !origins.removed.contains(path));
        listing.links.retain(|path, _| !origins.removed.contains(path));
        listing.pointers.retain(|name, _| is_own(name));
        origins
    }
}

impl Origins {
    /// Takes the `obsolete` versions out of `listing`, which is what remains of that of these origins.
    pub fn remove_obsolete(
        &self,
        listing: &mut Listing,
        prefix: &Path,
        obsolete: &BTreeSet<(PathId, Micros)>,
    ) {
        let found = self
            .times
            .iter()
            .filter(|(path, at)| obsolete.contains(&(path_id(&snapshot_path(prefix, path)), **at)));
        let paths = found.map(|it| it.0.clone()).into_set();
        listing.remove_files(&paths);
        listing.directories.retain(|it, _| !paths.contains(it));
    }
}

/// Returns each path with its version, and with a hash that changes if it is written, replaced or renamed. Renaming its directory does
/// not change the hash, and neither does a new hard link or mode.
fn identities(listing: &Listing) -> impl Iterator<Item = (&PathBuf, u64, Option<&Version>)> {
    let identity = |path: &Path, rest: &[u8]| {
        let parent = path.parent().unwrap_or(path);
        let parent = listing.directories.get(parent).map_or_else(|| path_id(parent), |it| it.inode);
        let name = path_id(Path::new(path.file_name().unwrap_or_default()));
        hash(&[&parent.to_le_bytes(), &name.to_le_bytes(), rest].concat())
    };
    let files = listing.files().chain(&listing.directories).map(move |(path, it)| {
        let numbers = [it.inode, it.size, micros(it.modified)].map(u64::to_le_bytes);
        (path, identity(path, numbers.as_flattened()), Some(it))
    });
    let links = listing.links.iter();
    files.chain(
        links
            .map(move |(path, to)| (path, identity(path, to.as_os_str().as_encoded_bytes()), None)),
    )
}

#[cfg(test)]
mod tests {
    use super::{super::select::tests::Job, *};

    #[test]
    fn only_unchanged_files_of_other_nodes_are_foreign() {
        let mut job = Job::new();
        job.save("c/own c/theirs c/rewritten d/theirs d/gone", "x");
        let list = |job: &Job| Listing::read(&job.dir()).unwrap();
        let given = Files::new(&list(&job), Path::new(""), &|it| !it.ends_with("own"));
        job.save("c/rewritten c/new", "x");
        job.dir()
            .remove_file("d/gone")
            .and_then(|()| job.dir().rename("d", &job.dir(), "e"))
            .unwrap();

        let mut listing = list(&job);
        let origins = given.separate(&mut listing, Path::new(""));
        let files =
            listing.files().map(|(path, _)| (path.to_str().unwrap(), origins.times[path] == KEPT));
        assert_eq!(
            files.into_map(),
            [("c/new", false), ("c/own", true), ("c/rewritten", false)].into()
        );
        assert_eq!(
            origins.deleted,
            ["d", "d/gone", "d/theirs"].map(|it| path_id(Path::new(it))).into()
        );
    }
}
