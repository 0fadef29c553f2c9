//! The metadata file that is stored with each uploaded checkpoint. It is needed because uploads do not preserve modification times.

use std::{collections::BTreeMap, path::Path, time::SystemTime};

use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};

use super::select::step;
use crate::blob::{self, Entry, Kind, Sink, Tree};

const FILE: &str = ".drigs-checkpoint.json";
const MAX_BYTES: u64 = 32 << 20;

/// The modification times and links of an uploaded checkpoint. This is a stored format: fields may be added but never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The checkpoint's top-level files and directories with their modification times, oldest first.
    pub entries: Vec<(String, SystemTime)>,
    /// The file or directory that the job marked as its newest checkpoint, through a text file or symbolic link called `latest`.
    pub latest: Option<String>,
    /// Whether the job's text file `latest`, which names its newest checkpoint, ends with a newline.
    pub latest_has_newline: bool,
    /// The symbolic links in the checkpoint directory, as a map from link name to target.
    pub links: BTreeMap<String, String>,
}

impl Manifest {
    pub async fn read(tree: &Tree) -> blob::Result<Manifest> {
        let corrupt = || {
            blob::Error::Corrupt(format!("the checkpoint has no valid {FILE} (its manifest file)"))
        };
        let range = tree.select(Path::new(FILE)).await?.range;
        let pieces: Vec<_> =
            tree.read(range.start..range.end.min(range.start + MAX_BYTES)).try_collect().await?;
        serde_json::from_slice(&pieces.concat()).map_err(|_| corrupt())
    }

    pub fn write(&self, sink: &mut dyn Sink) -> blob::Result<()> {
        let json = serde_json::to_vec(self).map_err(|it| blob::Error::Refused(it.to_string()))?;
        let kind = Kind::File { size: json.len() as u64, executable: false };
        sink.add(&Entry { path: FILE.into(), kind }, &mut json.as_slice())
    }

    /// Returns the training step numbers in the names of the checkpoint's files and directories, newest first.
    pub fn steps(&self) -> impl Iterator<Item = u64> {
        self.entries.iter().rev().filter_map(|(name, _)| step(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let golden = r#"{"entries":[["step-7",{"secs_since_epoch":5,"nanos_since_epoch":6}]],"latest":"step-7","latest_has_newline":true,"links":{"last":"step-7"}}"#;
        let manifest: Manifest = serde_json::from_str(golden).unwrap();
        assert_eq!(manifest.steps().collect::<Vec<_>>(), [7]);
        assert_eq!(serde_json::to_string(&manifest).unwrap(), golden);
    }
}
