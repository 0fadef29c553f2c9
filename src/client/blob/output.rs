//! The stored form of an attempt's output files: a tree with those files, and a manifest with what trees do not preserve.

use std::{
    ffi::OsString,
    ops::Range,
    path::{Path, PathBuf},
    time::SystemTime,
};

use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::entry::{Kind, Sink};
use super::error::{Error, Result};
use super::trailer;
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
    /// Whether a worker has certainly chosen `path`. Release 0.7.0 could take it from a job's file, and passed it on to later jobs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_verified: bool,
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
    /// Separates a tree that may be one of output files from its manifest. A tree of artifacts has none.
    ///
    /// # Errors
    /// The tree or its manifest cannot be read.
    pub async fn split(mut tree: Tree) -> Result<(Tree, Option<Manifest>)> {
        let (mut entries, mut last, mut count, mut links) = (tree.entries(), None, 0, 0);
        while let Some(listed) = entries.try_next().await? {
            count += 1;
            links += u64::from(matches!(listed.entry.kind, Kind::Symlink { .. }));
            last = Some(listed);
        }
        let summary = tree.summary();
        if count < summary.entries {
            let range = last.map_or(0, |it| it.offset + it.entry.size())..summary.size;
            let manifest =
                if range.is_empty() { None } else { Some(read_json(&tree, range).await?) };
            return Ok((tree, manifest));
        }
        let Some(last) = last.filter(|it| trailer::has_name(&it.entry)) else {
            return Ok((tree, None));
        };
        // In a tree of release 0.7.0, this can also be an artifact. It is one unless it describes the other entries.
        let json = read_limited(&tree, last.offset..summary.size).await?;
        let manifest = serde_json::from_slice(&json).ok();
        let mut manifest =
            manifest.filter(|it: &Manifest| it.attributes.len() as u64 + links + 1 == count);
        if let Some(manifest) = &mut manifest {
            (manifest.origin.is_verified, tree.has_old_manifest) = (false, true);
        }
        Ok((tree, manifest))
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
        trailer::write(&json, sink)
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

/// Parses the manifest at `range` of the contents of `tree`.
pub(super) async fn read_json<T: DeserializeOwned>(tree: &Tree, range: Range<u64>) -> Result<T> {
    serde_json::from_slice(&read_limited(tree, range).await?)
        .map_err(|_| Error::Corrupt(String::from("the manifest of the stored files is not valid")))
}

async fn read_limited(tree: &Tree, range: Range<u64>) -> Result<Vec<u8>> {
    let end = range.end.min(range.start + MAX_MANIFEST_BYTES);
    Ok(tree.read(range.start..end).try_collect::<Vec<_>>().await?.concat())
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
