//! The key that makes a client's write take effect once, and in order.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::IdempotencyKey;

/// Identifies a write in all its copies, and orders it among the writes of its client.
///
/// A write is *superseded* once it has failed, or a later write of its client has been applied. Its copies are then refused. A
/// client that still waits for such a write sends it again with the same `id`, as a new `client`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{id} {client} {number}")]
pub struct WriteKey {
    pub id: Uuid,
    pub client: Uuid,
    /// Higher than that of the client's earlier writes.
    pub number: u64,
}

impl WriteKey {
    /// Returns the idempotency keys under which the state records the write, and its client's latest number.
    pub(super) fn rows(&self) -> [IdempotencyKey; 2] {
        [
            IdempotencyKey::internal("write", self.id),
            IdempotencyKey::internal("client", self.client),
        ]
    }
}

impl FromStr for WriteKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (id, rest) = text.split_once(' ')?;
            let (client, number) = rest.split_once(' ')?;
            Some(WriteKey {
                id: id.parse().ok()?,
                client: client.parse().ok()?,
                number: number.parse().ok()?,
            })
        };
        parse().ok_or("a write key must be two UUIDs and a number, separated by spaces")
    }
}
