//! The description that is stored with each uploaded checkpoint, because trees keep no modification times.

use std::{collections::BTreeMap, path::Path, time::SystemTime};

use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};

use super::select::step;
use crate::blob::{self, Entry, Kind, Sink, Tree};

const FILE: &str = ".drigs-checkpoint.json";
const MAX_BYTES: u64 = 32 << 20;

/// Fields may be added but never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The top-level entries with the times of their last writes, oldest first.
    pub entries: Vec<(String, SystemTime)>,
    /// The entry that the file or link `latest` names.
    pub latest: Option<String>,
    /// The file `latest` ends with a newline.
    pub latest_has_newline: bool,
    /// Symbolic links to entries, with their targets.
    pub links: BTreeMap<String, String>,
}

impl Manifest {
    pub async fn read(tree: &Tree) -> blob::Result<Manifest> {
        let corrupt = || blob::Error::Corrupt(format!("the checkpoint has no valid {FILE}"));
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

    /// Returns the step numbers of the entries, newest first.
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
