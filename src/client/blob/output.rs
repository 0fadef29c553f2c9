//! The stored form of an attempt's output files: a tree with those files, and a manifest with what trees do not preserve.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    time::SystemTime,
};

use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::entry::{Entry, Kind, Sink};
use super::error::{Error, Result};
use super::snapshot::OUTPUT_MANIFEST;
use super::tree::Tree;

const MAX_MANIFEST_BYTES: u64 = 256 << 20;

/// This is a stored format: fields may be added but never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    pub origin: Origin,
    /// If there are any, the tree has only the output files at these paths.
    pub paths: Vec<String>,
    /// One for each file and directory of the tree, in its order.
    pub attributes: Vec<Attributes>,
    /// All symbolic links with their targets, including those that a tree cannot hold.
    pub links: Vec<(OsString, OsString)>,
    /// The paths that the attempt's snapshots cover. A snapshot leaves out unfinished saves, so it takes precedence there.
    pub synced: Vec<OsString>,
    /// Each further name of a file, with its first.
    pub hard_links: Vec<(OsString, OsString)>,
    pub node: u32,
    /// The files and links that this node keeps for a node that the attempt lacks, each with the number of that node.
    pub writers: Vec<(OsString, u32)>,
}

/// The time of the last modification, the permissions, and whether the attempt was given the file by a restore and left it as it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes(pub SystemTime, pub u32, pub bool);

/// What a later attempt needs, besides the output files, to rebuild a working directory. This is a stored format too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The path at which the job saw the directory.
    pub path: String,
    /// When the uploaded files were last modified, apart from those in `edited`.
    pub uploaded_at: Option<SystemTime>,
    /// The uploaded files that a resume has changed, and when.
    pub edited: Vec<(OsString, SystemTime)>,
    /// The given files and directories that the attempt has deleted, parents first.
    pub deleted: Vec<OsString>,
    /// The job's `--input` arguments.
    pub inputs: Vec<String>,
    /// The worker's record of how much of each log the attempts before this one had written.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub log_history: String,
}

impl Manifest {
    /// Returns `None` if the tree has none, as that of artifacts.
    ///
    /// # Errors
    /// The tree or its manifest cannot be read.
    pub async fn read(tree: &Tree) -> Result<Option<Manifest>> {
        read_json(tree, OUTPUT_MANIFEST).await
    }

    /// # Errors
    /// The manifest is too large, or the sink fails.
    pub fn write(&self, sink: &mut dyn Sink) -> Result<()> {
        let json = serde_json::to_vec(self).map_err(|it| Error::Refused(it.to_string()))?;
        if json.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(Error::Refused(String::from(
                "the list of the output files exceeds 256 MiB",
            )));
        }
        let kind = Kind::File { size: json.len() as u64, executable: false };
        sink.add(&Entry { path: OUTPUT_MANIFEST.into(), kind }, &mut json.as_slice())
    }

    /// Whether the tree has the output files at all of `paths`. Nothing stands for all output files.
    pub fn covers(&self, paths: &[String]) -> bool {
        let has = |path: &String| self.paths.iter().any(|it| Path::new(path).starts_with(it));
        self.paths.is_empty() || (!paths.is_empty() && paths.iter().all(has))
    }
}

impl Origin {
    pub fn deleted_paths(&self) -> impl DoubleEndedIterator<Item = PathBuf> {
        self.deleted.iter().map(PathBuf::from)
    }
}

/// Parses the file `name` of `tree`, if it has that.
pub(super) async fn read_json<T: DeserializeOwned>(tree: &Tree, name: &str) -> Result<Option<T>> {
    let range = match tree.select(Path::new(name)).await {
        Err(Error::NotFound(_)) => return Ok(None),
        selection => selection?.range,
    };
    let end = range.end.min(range.start + MAX_MANIFEST_BYTES);
    let pieces: Vec<_> = tree.read(range.start..end).try_collect().await?;
    serde_json::from_slice(&pieces.concat())
        .map(Some)
        .map_err(|_| Error::Corrupt(format!("`{name}` is not a valid manifest")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let time = r#"{"secs_since_epoch":5,"nanos_since_epoch":6}"#;
        let name = r#"{"Unix":[97]}"#;
        let golden = format!(
            r#"{{"origin":{{"path":"/w","uploaded_at":{time},"edited":[[{name},{time}]],"deleted":[{name}],"inputs":["1"]}},"paths":["out"],"attributes":[[{time},420,true]],"links":[[{name},{name}]],"synced":[{name}],"hard_links":[[{name},{name}]],"node":1,"writers":[[{name},2]]}}"#
        );
        let manifest: Manifest = serde_json::from_str(&golden).unwrap();
        assert_eq!(serde_json::to_string(&manifest).unwrap(), golden);
        assert!(manifest.covers(&["out/model".into()]));
        assert!(!manifest.covers(&[]) && !manifest.covers(&["output".into()]));
    }
}
