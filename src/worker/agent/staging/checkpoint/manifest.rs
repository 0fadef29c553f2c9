//! The metadata file that is stored with each snapshot. Uploads preserve neither times, nor permissions, nor all links.

use std::{collections::BTreeMap, ffi::OsString, path::Path, time::SystemTime};

use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};

use super::{
    changes::{Changes, Micros, PathId},
    verdict::{History, Status},
};
use crate::data::checkpoint_dir::names::step;
use drigs_client::blob::{self, Entry, Kind, Sink, Tree, output::Origin};
use drigs_core::model::is_default;

pub const FILE: &str = blob::SNAPSHOT_MANIFEST;
const MAX_BYTES: u64 = 32 << 20;

/// This is a stored format: fields may be added but never changed. Workers that know only the first four fields restore only what
/// those list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The checkpoints and side files with their modification times, oldest first.
    pub entries: Vec<(String, SystemTime)>,
    /// The entry that the text file `latest` names.
    pub latest: Option<String>,
    pub latest_has_newline: bool,
    /// The symbolic links at the top whose target is a plain name, with that name. Links have their [stored paths](blob::snapshot_path).
    pub links: BTreeMap<String, String>,
    /// The remaining symbolic links, with their targets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub other_links: Vec<(OsString, OsString)>,
    /// The modification time and permissions of each file and directory, in the order of the upload.
    #[serde(default, skip_serializing_if = "is_default")]
    pub attributes: Vec<(SystemTime, u32)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub location: Option<Location>,
    /// Messages about what the snapshot lacks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub omissions: Vec<String>,
    /// Like `attributes`, for the [outputs](super::outputs). Those come last, so workers that do not know them restore none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub output_attributes: Vec<(SystemTime, u32)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub node: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub gang: Option<Box<Gang>>,
    /// Set in the snapshots of a [resumable](crate::agent::staging::Plan::is_resumable) job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub origin: Option<Origin>,
}

/// What the nodes of a coordinated attempt add to a tree of their snapshot, or to a [part](drigs_core::model::BlobKey::part).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gang {
    /// The attempt to which the changes and the history refer. Empty in a part.
    pub attempt: String,
    pub changes: Changes,
    /// Only in a part.
    pub status: Option<Status>,
    pub history: History,
    /// The versions of this node's files that other nodes have deleted. It need not upload them again.
    pub obsolete: Vec<(PathId, Micros)>,
    /// Why [`SNAPSHOT_OTHER`](blob::SNAPSHOT_OTHER) is there, as a warning for the restore.
    pub doubt: Option<String>,
    /// Whether the files to restore are still those that an attempt without coordination stored.
    pub is_released: bool,
}

/// Where a job sees its checkpoint directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub path: String,
    /// `path` without the symbolic links that the worker created.
    pub resolved: String,
}

/// Returns [`Manifest::origin`].
pub async fn origin_of(snapshot: &Tree) -> blob::Result<Option<Origin>> {
    Ok(Manifest::read(snapshot).await?.origin)
}

impl Manifest {
    pub async fn read(tree: &Tree) -> blob::Result<Manifest> {
        let corrupt = || {
            blob::Error::Corrupt(format!("the checkpoint has no valid {FILE} (its manifest file)"))
        };
        let range = tree.last_file(Path::new(FILE)).await?;
        let pieces: Vec<_> =
            tree.read(range.start..range.end.min(range.start + MAX_BYTES)).try_collect().await?;
        serde_json::from_slice(&pieces.concat()).map_err(|_| corrupt())
    }

    pub fn write(&self, sink: &mut dyn Sink) -> blob::Result<()> {
        let json = serde_json::to_vec(self).map_err(|it| blob::Error::Refused(it.to_string()))?;
        if json.len() as u64 > MAX_BYTES {
            let problem = "the list of the checkpoint directory's files and links exceeds 32 MiB";
            return Err(blob::Error::Refused(format!("{problem}; delete old checkpoints")));
        }
        let kind = Kind::File { size: json.len() as u64, executable: false };
        sink.add(&Entry { path: FILE.into(), kind }, &mut json.as_slice())
    }

    pub fn add_link(&mut self, path: &Path, target: &Path) {
        let plain = |path: &Path| path.to_str().filter(|it| !it.contains('/')).map(str::to_owned);
        match plain(path).zip(plain(target)) {
            Some((name, target)) => _ = self.links.insert(name, target),
            None => self.other_links.push((path.into(), target.into())),
        }
    }

    /// Whether the node stored this tree without regard to the others, as all did until release 0.6.0.
    pub fn is_released(&self) -> bool {
        self.gang.as_ref().is_none_or(|it| it.is_released)
    }

    /// Returns the training steps in the names of the entries, newest first.
    pub fn steps(&self) -> impl Iterator<Item = u64> {
        self.entries.iter().rev().filter_map(|(name, _)| step(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let first = r#"{"entries":[["step-7",{"secs_since_epoch":5,"nanos_since_epoch":6}]],"latest":"step-7","latest_has_newline":true,"links":{"last":"step-7"}"#;
        let added = r#","other_links":[[{"Unix":[97]},{"Unix":[47]}]],"attributes":[[{"secs_since_epoch":5,"nanos_since_epoch":6},420]],"location":{"path":"/a","resolved":"/b"},"omissions":["x"]"#;
        for golden in [format!("{first}}}"), format!("{first}{added}}}")] {
            let manifest: Manifest = serde_json::from_str(&golden).unwrap();
            assert_eq!(manifest.steps().collect::<Vec<_>>(), [7]);
            assert_eq!(serde_json::to_string(&manifest).unwrap(), golden);
        }
    }
}
