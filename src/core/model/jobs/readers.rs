//! Read access to a job for users besides its owner.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{BlobKind, UserName};

/// The users whom a job's owner has granted read access. A *reader* sees the job's command, output and results, downloads its
/// artifacts and checkpoints, and can use it as an input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readers {
    /// The job's own record may no longer be in memory.
    pub owner: UserName,
    /// Never empty. It may contain [`Readers::EVERYONE`].
    pub users: BTreeSet<UserName>,
}

impl Readers {
    /// The name that stands for all users of the cluster.
    pub const EVERYONE: &str = "*";
    /// Maximum number of one owner's grants. Each reader of each job counts as one.
    pub const MAX_PER_OWNER: usize = 500;
    /// The stored data that a reader gets. The submitted files can hold credentials.
    pub const KINDS: [BlobKind; 3] = [BlobKind::Artifacts, BlobKind::Checkpoint, BlobKind::Log];

    /// Whether the list of readers `names` includes `user`.
    pub fn includes<'a>(names: impl IntoIterator<Item = &'a UserName>, user: &UserName) -> bool {
        names.into_iter().any(|it| it == user || it.as_str() == Readers::EVERYONE)
    }
}
