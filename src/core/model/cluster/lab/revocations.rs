//! The lab's record of revoked tokens and removed users. The machines keep it too, and give it to a rebuilt cluster.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{Grant, Removal, Sort as _, Timestamp, Token, UserName};

/// The newest [`MAX_REVOCATIONS`], newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    pub list: Vec<Revocation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    pub at: Timestamp,
    /// The token's [`fingerprint`], which differs for a later token with the same name.
    pub token: u64,
    pub user: Option<UserName>,
    /// Set once that user was removed.
    pub removal: Option<Removal>,
}

pub const MAX_REVOCATIONS: usize = 1000;

pub fn fingerprint(token: &Token) -> u64 {
    u64::from_le_bytes(*token.hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

pub fn holder(token: &Token) -> Option<&UserName> {
    match &token.grant {
        Grant::Person { user, .. } => Some(user),
        Grant::Join { .. } | Grant::Worker { .. } => None,
    }
}

impl Revocations {
    /// Keeps one entry for each token, and prefers one with a removal.
    pub fn merge(&mut self, others: Vec<Revocation>) {
        let mut seen = BTreeSet::new();
        self.list.extend(others);
        self.list.order_by_key(|it| (it.removal.is_none(), u64::MAX - it.at.0));
        self.list.retain(|it| seen.insert(it.token));
        self.list.order_by_key(|it| (u64::MAX - it.at.0, it.token));
        self.list.truncate(MAX_REVOCATIONS);
    }

    /// Differs between two records that revoke different things. The fingerprints are random, so their sum is enough.
    pub fn digest(&self) -> u64 {
        let each = self.list.iter().map(|it| it.token.rotate_left(it.removal.is_some().into()));
        each.fold(0, u64::wrapping_add)
    }
}
