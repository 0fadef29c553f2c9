//! Access tokens for users and workers. Only a token's hash is stored.

use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use uuid::Uuid;

use crate::model::{Millis, ParseIdError, Timestamp, TokenName, UserName};

named_enum! {
    /// A user's role: viewer, user or admin. Each role has all permissions of the one before it in that list.
    pub enum Role {
        /// A viewer has read-only access.
        Viewer = "viewer",
        /// A user can submit jobs and manage their own jobs.
        User = "user",
        Admin = "admin",
    }
}

/// The identity and permissions that a token grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grant {
    Person {
        user: UserName,
        role: Role,
    },
    /// A join token, which each new worker exchanges for its own token.
    Join {
        /// Number of remaining uses, or `None` for unlimited.
        uses: Option<u32>,
        /// The only user whose jobs those workers get. `None` makes it a token for all users.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<UserName>,
    },
    /// A token that is valid only for the worker with this UUID.
    Worker {
        uuid: Uuid,
        /// The `owner` of its join token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<UserName>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub hash: TokenHash,
    pub grant: Grant,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
}

/// A change to the set of access tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenChange {
    Create {
        name: TokenName,
        hash: TokenHash,
        grant: Grant,
        lifetime: Option<Millis>,
    },
    Revoke {
        name: TokenName,
    },
    /// Exchanges a join token for a new worker's own token.
    Enrol {
        by: TokenName,
        worker: Uuid,
        hash: TokenHash,
    },
}

/// A token's hash. Compared in constant time to prevent timing attacks.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("TokenHash(…)")]
pub struct TokenHash(blake3::Hash);

const PREFIX: &str = "drigs_";

impl Grant {
    /// Returns the user to whose jobs a join token or a worker's token is restricted.
    pub fn worker_owner(&self) -> Option<&UserName> {
        match self {
            Grant::Join { owner, .. } | Grant::Worker { owner, .. } => owner.as_ref(),
            Grant::Person { .. } => None,
        }
    }
}

impl Token {
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }
}

impl TokenName {
    /// Builds the token string that clients present. It includes the token's name, so a controller can look the token up without
    /// searching by secret.
    pub fn token(&self, secret: [u8; 32]) -> String {
        format!("{PREFIX}{self}_{}", blake3::Hash::from_bytes(secret).to_hex())
    }

    /// Extracts the name from a token string. Returns `None` if the format is wrong.
    pub fn of(token: &str) -> Option<TokenName> {
        let (name, _secret) = token.strip_prefix(PREFIX)?.rsplit_once('_')?;
        Some(TokenName::from(name))
    }

    pub fn of_worker(uuid: Uuid) -> TokenName {
        TokenName::new(format!("worker-{uuid}"))
    }
}

impl TokenHash {
    pub fn of(token: &str) -> Self {
        TokenHash(blake3::hash(token.as_bytes()))
    }

    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        TokenHash(blake3::Hash::from_bytes(bytes))
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }
}

impl Serialize for TokenHash {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.0.to_hex())
    }
}

impl<'de> Deserialize<'de> for TokenHash {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        blake3::Hash::from_hex(text).map(TokenHash).map_err(D::Error::custom)
    }
}

impl FromStr for Role {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let expected = "a role (viewer, user or admin)";
        Role::from_name(text).ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_contains_its_name() {
        let name = TokenName::from("ann_at-home");
        let token = name.token([7; 32]);
        assert_eq!(token, format!("drigs_ann_at-home_{}", "07".repeat(32)));
        assert_eq!(TokenName::of(&token), Some(name));
        for other in ["", "drigs_", "drigs_ann", "ann_07", "open sesame"] {
            assert_eq!(TokenName::of(other), None, "{other}");
        }
    }

    #[test]
    fn hashes_are_serialized_but_hidden_from_debug_output() {
        let hash = TokenHash::of("drigs_ann_07");
        let text = serde_json::to_string(&hash).unwrap();
        assert_eq!(text, format!("\"{}\"", blake3::hash(b"drigs_ann_07").to_hex()));
        assert_eq!(serde_json::from_str::<TokenHash>(&text).unwrap(), hash);
        assert!(serde_json::from_str::<TokenHash>("\"no hash\"").is_err());
        assert_eq!(format!("{hash:?}"), "TokenHash(…)");
    }
}
