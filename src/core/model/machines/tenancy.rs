//! Whose jobs a worker takes.

use serde::{Deserialize, Serialize};

use crate::model::UserName;

/// Whose jobs a worker takes. A worker that is not shared is *personal*: it cannot keep users apart, or only one user trusts it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tenancy {
    #[default]
    Shared,
    /// The worker takes only this user's jobs.
    Owned(UserName),
    /// The worker is personal, but has no owner, and so takes no jobs. In a registration, it leaves the owner to the worker's token.
    Unclaimed,
}

impl Tenancy {
    pub fn owner(&self) -> Option<&UserName> {
        match self {
            Tenancy::Owned(owner) => Some(owner),
            Tenancy::Shared | Tenancy::Unclaimed => None,
        }
    }

    /// Whether the worker may get the jobs of `user`, or learn anything that they contain.
    pub fn admits(&self, user: &UserName) -> bool {
        *self == Tenancy::Shared || self.owner() == Some(user)
    }

    /// What to do about an unclaimed worker.
    pub const UNCLAIMED: &str =
        "personal, and takes no jobs until it is restarted with --owner NAME (DRIGS_OWNER)";
}
