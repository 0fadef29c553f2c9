//! The record of a removed user.

use serde::{Deserialize, Serialize};

use crate::model::{Timestamp, UserName, WorkerId};

/// The latest removal of a user with some name. Workers delete that user's data when they learn of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub at: Timestamp,
    /// The newest worker at that time. A later one has only the data of the next person with the name.
    pub last_worker: WorkerId,
}

impl Removal {
    /// Returns the name under which the records of a removed user remain.
    pub fn former_name(user: &UserName) -> UserName {
        UserName::new(format!("{user} (removed)"))
    }
}
