//! Datasets: named, immutable directories that workers fill once and give to jobs without a copy.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::{IdempotencyKey, Timestamp, TreeRef, UserName, is_default};

/// Identifies one version of a dataset. Versions count from 1, and are never reused.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("{owner}/{name}@{version}")]
pub struct DatasetId {
    pub owner: UserName,
    pub name: String,
    pub version: u32,
}

/// One version of a dataset. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dataset {
    pub id: DatasetId,
    pub source: DatasetSource,
    /// Whether all users of the cluster may use it.
    pub shared: bool,
    pub created_at: Timestamp,
}

/// Where a worker gets the contents of a dataset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DatasetSource {
    /// The file or directory `path` of a tree of the dataset's owner. An empty path selects the whole tree.
    Stored { tree: TreeRef, path: String },
    /// A shell command, which runs as the dataset's owner in the empty directory.
    Command(String),
    /// A directory that workers already have.
    Path(String),
}

/// A dataset's row in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetRecord {
    /// The key of the request that created the version, to recognize a retry.
    pub key: IdempotencyKey,
    /// `None` after a deletion. The row of a name's last version remains, so that its number is not reused.
    pub dataset: Option<Dataset>,
    /// The names and sizes that a command or a worker's path must have, as `drigs_client::dataset_contents` writes them. Empty until
    /// they are known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub contents: String,
}

/// A dataset as a user names it: `[USER/]NAME[@VERSION]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DatasetRef {
    /// `None` for the user's own dataset.
    pub owner: Option<UserName>,
    pub name: String,
    pub version: Option<u32>,
}

/// A job's use of a dataset, written `[USER/]NAME[@VERSION][=DIR]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetUse {
    pub reference: DatasetRef,
    /// Where the job sees the dataset: relative to its working directory, or at an absolute path in its container.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dir: Option<String>,
    /// The version that the reference meant at submission. The state machine sets it, and ignores the client's value.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resolved: Option<Dataset>,
}

/// A request for a new version of a dataset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDataset {
    pub name: String,
    pub source: DatasetSource,
    pub shared: bool,
    pub key: IdempotencyKey,
    /// The [contents](DatasetRecord::contents) of a path, if the creator's machine has it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub contents: String,
}

/// A Raft command that changes datasets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatasetChange {
    /// `gc_epoch` is that of [`BlobCommit`](crate::model::BlobCommit), for a stored source.
    Create { owner: UserName, dataset: NewDataset, gc_epoch: Option<u64> },
    /// Deletes one version, or all. Deleting what does not exist succeeds.
    Delete { owner: UserName, name: String, version: Option<u32> },
    /// Sets the [contents](DatasetRecord::contents) of a version, unless it has them.
    RecordContents { id: DatasetId, contents: String },
}

impl Dataset {
    /// Maximum size of its [contents](DatasetRecord::contents) in bytes.
    pub const MAX_CONTENTS: usize = 64 << 10;
    /// The start of the key by which a worker asks for those, as it does for a list of packages. Its directory name follows.
    pub const CONTENTS_KEY: &str = "dataset:";

    /// Returns the name of the dataset's directory on workers. It differs even between clusters that reuse a worker.
    pub fn directory_name(&self) -> String {
        let json = serde_json::to_vec(self).expect("a dataset has no maps");
        blake3::hash(&json).to_hex()[..32].to_owned()
    }

    pub fn tree(&self) -> Option<TreeRef> {
        self.source.tree()
    }
}

impl DatasetSource {
    pub fn tree(&self) -> Option<TreeRef> {
        match self {
            DatasetSource::Stored { tree, .. } => Some(*tree),
            DatasetSource::Command(_) | DatasetSource::Path(_) => None,
        }
    }
}

impl DatasetUse {
    /// Returns the name of the environment variable that holds the dataset's path.
    pub fn variable(&self) -> String {
        format!("DRIGS_DATASET_{}", self.reference.name.to_ascii_uppercase().replace('-', "_"))
    }

    /// Returns the path of the dataset's link in the working directory, if it has one.
    pub fn link(&self) -> Option<&str> {
        self.dir.as_deref().filter(|dir| !dir.starts_with('/'))
    }
}

impl fmt::Display for DatasetSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DatasetSource::Stored { tree, path } if path.is_empty() => {
                write!(f, "stored files ({})", tree.size)
            }
            DatasetSource::Stored { path, .. } => write!(f, "stored files ({path})"),
            DatasetSource::Command(command) => write!(f, "command: {command}"),
            DatasetSource::Path(path) => write!(f, "on workers: {path}"),
        }
    }
}

impl fmt::Display for DatasetRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.owner.iter().try_for_each(|owner| write!(f, "{owner}/"))?;
        f.write_str(&self.name)?;
        self.version.iter().try_for_each(|version| write!(f, "@{version}"))
    }
}

/// Names the resolved version, if there is one.
impl fmt::Display for DatasetUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.resolved {
            Some(dataset) => dataset.id.fmt(f)?,
            None => self.reference.fmt(f)?,
        }
        self.dir.iter().try_for_each(|dir| write!(f, "={dir}"))
    }
}

impl FromStr for DatasetRef {
    type Err = crate::model::ParseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || Self::Err {
            text: text.to_owned(),
            expected: "a dataset: [USER/]NAME[@VERSION], where NAME has up to 63 lowercase letters, digits, `-` and `_`",
        };
        let (owner, rest) = text.rsplit_once('/').map_or((None, text), |(a, b)| (Some(a), b));
        let (name, version) = rest.split_once('@').map_or((rest, None), |(a, b)| (a, Some(b)));
        let version = version.map(|it| it.parse().ok().filter(|it| *it > 0).ok_or_else(error));
        if !is_dataset_name(name) || owner == Some("") {
            return Err(error());
        }
        let (owner, name) = (owner.map(UserName::from), name.to_owned());
        Ok(DatasetRef { owner, name, version: version.transpose()? })
    }
}

string_conversions!(DatasetRef);

pub(crate) fn is_dataset_name(name: &str) -> bool {
    name.len() <= 63
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_'))
}
