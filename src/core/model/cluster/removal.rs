//! The record of a removed user.

use serde::{Deserialize, Serialize};

use crate::model::{Timestamp, UserName, WorkerId};

/// The latest removal of a user with some name. Workers delete that user's data when they learn of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Identifies the removal. The removed user's datasets are not later than this, and the next person's are, even if cluster time
    /// was set back.
    pub at: Timestamp,
    /// The newest worker at that time. A later one has that user's data only if it was in the cluster before, under another id.
    pub last_worker: WorkerId,
    /// Whether the next person with the name gets a private account with another uid.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retires_uid: bool,
}

impl Removal {
    /// Returns the name under which the records of a removed user remain.
    pub fn former_name(user: &UserName) -> UserName {
        UserName::new(format!("{user} (removed)"))
    }
}
