//! Users' secrets, in the encrypted form that the controllers replicate.

use serde::{Deserialize, Serialize};

use crate::model::{Timestamp, UserName};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretId {
    pub user: UserName,
    /// The secret's name, which is also the environment variable in which jobs receive it.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// Identifies the encryption key. The key itself is never in the log, the state or a backup.
    pub key_id: String,
    /// The nonce and the encrypted value, in Base64.
    pub ciphertext: String,
    pub updated_at: Timestamp,
}

impl Secret {
    /// Maximum size of a secret's value, in bytes.
    pub const MAX_VALUE_LEN: usize = 64 << 10;
    pub const MAX_PER_USER: usize = 100;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretChange {
    /// Switches the cluster to a new key for encrypting secrets, and deletes all stored secrets. Rejected unless `replaces` is the
    /// id of the key now in use.
    SetKey {
        id: String,
        replaces: Option<String>,
    },
    /// Creates or replaces a secret. Rejected unless its value was encrypted with the cluster's current key.
    Put {
        id: SecretId,
        key_id: String,
        ciphertext: String,
    },
    Delete {
        id: SecretId,
    },
}
