//! Who is let in beside those who have the cluster's own secret.

use uuid::Uuid;

use crate::model::{Grant, Millis, Timestamp, TokenChange, TokenHash, TokenName, UserName};
use crate::rpc::{
    api::TokenView,
    convert::{Malformed, all, required, same_variants},
    proto::{
        self,
        grant::{Join, Kind, Person},
        token_change::{self, Create, Enrol},
    },
};

same_variants!(Role, "grant.role", [Viewer, User, Admin]);

impl From<&Grant> for proto::Grant {
    fn from(grant: &Grant) -> Self {
        let kind = match grant {
            Grant::Person { user, role } => Kind::Person(Person {
                user: user.to_string(),
                role: proto::Role::from(*role).into(),
            }),
            Grant::Join { uses } => Kind::Join(Join { uses: *uses }),
            Grant::Worker { uuid } => Kind::Worker(write_uuid(*uuid)),
        };
        proto::Grant { kind: Some(kind) }
    }
}

impl TryFrom<proto::Grant> for Grant {
    type Error = Malformed;

    fn try_from(grant: proto::Grant) -> Result<Self, Malformed> {
        Ok(match grant.kind.ok_or(Malformed::Missing("grant"))? {
            Kind::Person(Person { user, role }) => {
                Grant::Person { user: UserName::new(user), role: proto::Role::decode(role)? }
            }
            Kind::Join(Join { uses }) => Grant::Join { uses },
            Kind::Worker(uuid) => Grant::Worker { uuid: read_uuid(&uuid, "grant.worker")? },
        })
    }
}

impl From<&TokenChange> for proto::TokenChange {
    fn from(change: &TokenChange) -> Self {
        let kind = match change {
            TokenChange::Create { name, hash, grant, lifetime } => {
                token_change::Kind::Create(Create {
                    name: name.to_string(),
                    hash: write_hash(hash),
                    grant: Some(grant.into()),
                    lifetime_ms: lifetime.map(|lifetime| lifetime.0),
                })
            }
            TokenChange::Revoke { name } => token_change::Kind::Revoke(name.to_string()),
            TokenChange::Enrol { by, worker, hash } => token_change::Kind::Enrol(Enrol {
                by: by.to_string(),
                worker: write_uuid(*worker),
                hash: write_hash(hash),
            }),
        };
        proto::TokenChange { kind: Some(kind) }
    }
}

impl From<TokenChange> for proto::TokenChange {
    fn from(change: TokenChange) -> Self {
        (&change).into()
    }
}

impl TryFrom<proto::TokenChange> for TokenChange {
    type Error = Malformed;

    fn try_from(change: proto::TokenChange) -> Result<Self, Malformed> {
        Ok(match change.kind.ok_or(Malformed::Missing("token_change"))? {
            token_change::Kind::Create(created) => TokenChange::Create {
                name: TokenName::new(created.name),
                hash: read_hash(&created.hash)?,
                grant: required(created.grant, "create.grant")?,
                lifetime: created.lifetime_ms.map(Millis),
            },
            token_change::Kind::Revoke(name) => TokenChange::Revoke { name: TokenName::new(name) },
            token_change::Kind::Enrol(enrolled) => TokenChange::Enrol {
                by: TokenName::new(enrolled.by),
                worker: read_uuid(&enrolled.worker, "enrol.worker")?,
                hash: read_hash(&enrolled.hash)?,
            },
        })
    }
}

/// What a worker that joins tells of the token that it made up for itself.
pub(crate) fn write_enrolment(worker: Uuid, hash: &TokenHash) -> proto::EnrolRequest {
    proto::EnrolRequest { worker: write_uuid(worker), hash: write_hash(hash) }
}

pub(crate) fn read_enrolment(asked: proto::EnrolRequest) -> Result<(Uuid, TokenHash), Malformed> {
    Ok((read_uuid(&asked.worker, "enrol.worker")?, read_hash(&asked.hash)?))
}

impl From<Vec<TokenView>> for proto::TokenList {
    fn from(tokens: Vec<TokenView>) -> Self {
        proto::TokenList { tokens: tokens.into_iter().map(Into::into).collect() }
    }
}

impl TryFrom<proto::TokenList> for Vec<TokenView> {
    type Error = Malformed;

    fn try_from(list: proto::TokenList) -> Result<Self, Malformed> {
        all(list.tokens)
    }
}

impl From<TokenView> for proto::TokenView {
    fn from(token: TokenView) -> Self {
        proto::TokenView {
            name: token.name.to_string(),
            grant: Some((&token.grant).into()),
            created_at_ms: token.created_at.0,
            expires_at_ms: token.expires_at.map(|at| at.0),
        }
    }
}

impl TryFrom<proto::TokenView> for TokenView {
    type Error = Malformed;

    fn try_from(token: proto::TokenView) -> Result<Self, Malformed> {
        Ok(TokenView {
            name: TokenName::new(token.name),
            grant: required(token.grant, "token.grant")?,
            created_at: Timestamp(token.created_at_ms),
            expires_at: token.expires_at_ms.map(Timestamp),
        })
    }
}

fn write_uuid(uuid: Uuid) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(uuid.as_bytes())
}

fn read_uuid(bytes: &[u8], field: &'static str) -> Result<Uuid, Malformed> {
    Uuid::from_slice(bytes).map_err(|_| Malformed::Invalid { field, problem: "not 16 bytes" })
}

fn write_hash(hash: &TokenHash) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(hash.as_bytes())
}

fn read_hash(bytes: &[u8]) -> Result<TokenHash, Malformed> {
    let error = Malformed::Invalid { field: "token.hash", problem: "not 32 bytes" };
    bytes.try_into().map(TokenHash::from_bytes).map_err(|_| error)
}
