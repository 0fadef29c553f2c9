//! Defines `Wire`, the trait that converts Rust types to and from protobuf, and implements it for scalars and containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes as Buffer;
use uuid::Uuid;

use drigs_core::model::{
    Bytes, Epoch, GpuUuid, IdempotencyKey, JobId, MilliCpus, Millis, QueueName, Timestamp,
    TokenName, UserName, WorkerId, WorkerName,
};

/// The reason why a message cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum Malformed {
    #[error("field `{0}` is missing")]
    Missing(&'static str),
    #[error("field `{field}` has the value {value}, which this DRIGS version does not know")]
    UnknownValue { field: &'static str, value: i32 },
    #[error("field `{field}` is {problem}")]
    Invalid { field: &'static str, problem: &'static str },
    #[error("unknown command in the Raft log: it was written by a newer DRIGS")]
    UnknownCommand,
    #[error("invalid protobuf: {0}")]
    Bytes(#[from] prost::DecodeError),
}

/// Converts a Rust type to and from its protobuf representation, `P`.
pub trait Wire<P>: Sized {
    fn to_proto(&self) -> P;

    /// Decodes and validates `value`. `field` names the value in errors.
    fn from_proto(value: P, field: &'static str) -> Result<Self, Malformed>;
}

pub fn invalid<T>(field: &'static str, problem: &'static str) -> Result<T, Malformed> {
    Err(Malformed::Invalid { field, problem })
}

macro_rules! unchanged {
    ($($type:ty),+) => { $(convert!($type, $type, |value| Clone::clone(value), |value, _| Ok(value));)+ };
}
unchanged!(bool, i32, u32, u64, String, Buffer, BTreeMap<String, String>, BTreeMap<String, i64>);

macro_rules! numbers {
    ($($type:ty),+) => { $(convert!($type, u64, |value| value.0, |value, _| Ok(Self(value)));)+ };
}
numbers!(Bytes, Epoch, JobId, MilliCpus, Millis, Timestamp, WorkerId);

macro_rules! names {
    ($($type:ty),+) => { $(convert!($type, String, |name| name.to_string(), |name, _| Ok(Self::from(name.as_str())));)+ };
}
names!(GpuUuid, IdempotencyKey, QueueName, TokenName, UserName, WorkerName);

convert!(u16, u32, |port| (*port).into(), |port, field| {
    port.try_into().or(invalid(field, "above 65535"))
});
convert!(Duration, u64, |time| time.as_millis().try_into().unwrap_or(u64::MAX), |millis, _| {
    Ok(Duration::from_millis(millis))
});
convert!(Vec<u8>, Buffer, |bytes| Buffer::copy_from_slice(bytes), |bytes, _| Ok(bytes.into()));
convert!(Uuid, Buffer, |uuid| Buffer::copy_from_slice(uuid.as_bytes()), |bytes, field| {
    Uuid::from_slice(&bytes).or(invalid(field, "not 16 bytes"))
});

impl<P, M: Wire<P>> Wire<Option<P>> for Option<M> {
    fn to_proto(&self) -> Option<P> {
        self.as_ref().map(M::to_proto)
    }

    fn from_proto(value: Option<P>, field: &'static str) -> Result<Self, Malformed> {
        value.map(|value| M::from_proto(value, field)).transpose()
    }
}

impl<P, M: Wire<P>> Wire<P> for Box<M> {
    fn to_proto(&self) -> P {
        M::to_proto(self)
    }

    fn from_proto(value: P, field: &'static str) -> Result<Self, Malformed> {
        M::from_proto(value, field).map(Box::new)
    }
}

macro_rules! repeated {
    ($collection:ident $(, $bound:ident)?) => {
        impl<P, M: Wire<P> $(+ $bound)?> Wire<Vec<P>> for $collection<M> {
            fn to_proto(&self) -> Vec<P> {
                self.iter().map(M::to_proto).collect()
            }

            fn from_proto(values: Vec<P>, field: &'static str) -> Result<Self, Malformed> {
                values.into_iter().map(|value| M::from_proto(value, field)).collect()
            }
        }
    };
}
repeated!(Vec);
repeated!(BTreeSet, Ord);

/// Encodes a map as a repeated protobuf field, with one message per entry that holds both the key and the value.
impl<P, K: Clone + Ord, V: Clone> Wire<Vec<P>> for BTreeMap<K, V>
where
    (V, K): Wire<P>,
{
    fn to_proto(&self) -> Vec<P> {
        self.iter().map(|(key, value)| (value.clone(), key.clone()).to_proto()).collect()
    }

    fn from_proto(entries: Vec<P>, field: &'static str) -> Result<Self, Malformed> {
        let entry = |entry| <(V, K)>::from_proto(entry, field).map(|(value, key)| (key, value));
        entries.into_iter().map(entry).collect()
    }
}
