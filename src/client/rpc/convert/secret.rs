//! Protobuf conversions for the calls that manage secrets.

use bytes::Bytes;

use super::checks::valid_name;
use super::wire::{Malformed, Wire};
use crate::api::{Consistency, SecretOwner, SecretValue, SecretView};
use crate::rpc::proto;

convert!(SecretValue, Bytes, |value| Bytes::copy_from_slice(&value.0), |bytes, _| {
    Ok(Self(bytes.into()))
});
message!(SecretOwner <=> SecretOwner { user where valid_name, explicit });
message!((SecretOwner, Consistency) <=> ListSecretsRequest { owner, stale });
message!((SecretOwner, String, SecretValue) <=> SetSecretRequest { owner, name, value });
message!((SecretOwner, String) <=> DeleteSecretRequest { owner, name });
message!(SecretView <=> SecretView { name, user, updated_at: updated_at_ms });
wrapper!(Vec<SecretView> => SecretList.secrets);
