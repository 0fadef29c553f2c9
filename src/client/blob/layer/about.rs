//! What a layer says about itself. These types are a stored format: fields may be added but never changed.

use std::{ffi::OsString, path::Path, time::SystemTime};

use serde::{Deserialize, Serialize};

use drigs_core::model::AttemptId;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct About {
    pub node: u32,
    /// The attempt that took this snapshot, and when.
    pub taken: Option<(AttemptId, SystemTime)>,
    /// Set in the layers of a whole working directory.
    pub origin: Option<Origin>,
    /// If there are any, the layer has only the output files at these paths.
    pub paths: Vec<String>,
    /// The paths that the attempt's snapshots cover. A snapshot has no unfinished save, so it takes precedence there.
    pub synced: Vec<OsString>,
    pub location: Option<Location>,
    /// Tells the checkpoint directory from another one at the same path.
    pub directory: Option<u64>,
    /// Messages about what the layer lacks.
    pub omissions: Vec<String>,
    /// What the nodes of a gang need to combine their layers.
    pub gang: serde_json::Value,
    /// The contents of the file `latest`, which an old snapshot has only in its manifest.
    #[serde(skip)]
    pub latest: Option<String>,
    /// Whether it is an old snapshot that one node took without regard to the others.
    #[serde(skip)]
    pub is_uncoordinated: bool,
}

/// What a later attempt needs, besides the output files, to rebuild a working directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The path at which the job saw the directory.
    pub path: String,
    /// When the uploaded files were last modified, apart from those in `edited`.
    pub uploaded_at: Option<SystemTime>,
    /// The uploaded files that a resume has changed, and when.
    pub edited: Vec<(OsString, SystemTime)>,
    /// The job's `--input` arguments.
    pub inputs: Vec<String>,
    /// The worker's record of how much of each log the attempts before this one had written.
    pub log_history: String,
    /// The last values of the attempt that has left the files.
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub results: std::collections::BTreeMap<String, String>,
    /// The hash of the job's `--setup` command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub setup: Option<String>,
    /// The paths that the setup command created and the job then deleted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<OsString>,
}

/// Where a job sees its checkpoint directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub path: String,
    /// `path` without the symbolic links that the worker created.
    pub resolved: String,
}

impl About {
    /// Whether the layer has the output files at all of `paths`. Nothing stands for all output files.
    pub fn covers(&self, paths: &[String]) -> bool {
        let has = |path: &String| self.paths.iter().any(|it| Path::new(path).starts_with(it));
        self.paths.is_empty() || (!paths.is_empty() && paths.iter().all(has))
    }
}
