//! The messages with which the attempts of a job agree on one [`PackageList`].

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use drigs_core::model::{AttemptId, PackageList};

/// An attempt's request for its job's list with this key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackageQuery {
    pub worker: Uuid,
    pub attempt: AttemptId,
    pub key: String,
    /// The packages that this attempt has resolved. They are recorded only if the job has no list with this key yet.
    pub proposal: Option<PackageList>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PackageAnswer {
    /// The job's list. After a proposal, it is absent only if the job's lists would exceed their size limit.
    pub list: Option<PackageList>,
    /// For an attempt that must resolve: the user's last list with this key.
    pub last: Option<PackageList>,
    /// Whether another attempt is resolving, so that this one should ask again.
    pub must_wait: bool,
}
