//! Partial copies of the messages in `proto/drigs/v1/raft.proto`, for the planted bugs that rewrite them.

use std::collections::HashMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    ToServer = 0,
    ToClient = 1,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct LogId {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Vote {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    #[prost(bool, tag = "3")]
    pub committed: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct VoteRequest {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<Vote>,
    #[prost(message, optional, tag = "2")]
    pub last_log: Option<LogId>,
    #[prost(bool, tag = "3")]
    pub leadership_transfer: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct VoteResponse {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<Vote>,
    #[prost(bool, tag = "2")]
    pub granted: bool,
    #[prost(message, optional, tag = "3")]
    pub last_log: Option<LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Voters {
    #[prost(uint64, repeated, tag = "1")]
    pub ids: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Membership {
    #[prost(message, repeated, tag = "1")]
    pub configs: Vec<Voters>,
    #[prost(map = "uint64, string", tag = "2")]
    pub addresses: HashMap<u64, String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Blank {}

/// A Raft log entry. Its `oneof` is declared as optional fields, which have the same encoding.
#[derive(Clone, PartialEq, Message)]
pub struct LogEntry {
    #[prost(message, optional, tag = "1")]
    pub id: Option<LogId>,
    #[prost(message, optional, tag = "2")]
    pub blank: Option<Blank>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub batch: Option<Vec<u8>>,
    #[prost(message, optional, tag = "4")]
    pub membership: Option<Membership>,
}

impl LogEntry {
    pub fn blank(term: u64, index: u64) -> LogEntry {
        LogEntry { id: Some(LogId { term, index }), blank: Some(Blank {}), ..LogEntry::default() }
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct AppendRequest {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<Vote>,
    #[prost(message, optional, tag = "2")]
    pub prev_log: Option<LogId>,
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<LogEntry>,
    #[prost(message, optional, tag = "4")]
    pub committed: Option<LogId>,
    #[prost(uint64, tag = "110")]
    pub acknowledged: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Matched {
    #[prost(message, optional, tag = "1")]
    pub upto: Option<LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub struct AppendResponse {
    #[prost(message, optional, tag = "1")]
    pub matched: Option<Matched>,
    #[prost(message, optional, tag = "2")]
    pub conflict: Option<LogId>,
    #[prost(message, optional, tag = "3")]
    pub higher_vote: Option<Vote>,
}

impl AppendResponse {
    pub fn matched(upto: Option<LogId>) -> AppendResponse {
        AppendResponse { matched: Some(Matched { upto }), ..AppendResponse::default() }
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct StoredMembership {
    #[prost(message, optional, tag = "1")]
    pub id: Option<LogId>,
    #[prost(message, optional, tag = "2")]
    pub membership: Option<Membership>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotHeader {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<Vote>,
    #[prost(message, optional, tag = "2")]
    pub last_log: Option<LogId>,
    #[prost(message, optional, tag = "3")]
    pub membership: Option<StoredMembership>,
}

/// The field of a submit response that a planted bug changes.
#[derive(Clone, PartialEq, Message)]
pub struct Submitted {
    #[prost(uint64, optional, tag = "1")]
    pub job: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Submission {
    #[prost(string, tag = "3")]
    pub key: String,
}

/// One message of a snapshot stream. `data` and `end` are passed on unchanged.
#[derive(Clone, PartialEq, Message)]
pub struct SnapshotPiece {
    #[prost(message, optional, tag = "1")]
    pub header: Option<SnapshotHeader>,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub data: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub end: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ProbeResponse {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub cluster_id: String,
    #[prost(bool, tag = "3")]
    pub empty: bool,
    #[prost(uint64, repeated, tag = "4")]
    pub voters: Vec<u64>,
    #[prost(string, tag = "5")]
    pub version: String,
    #[prost(bool, tag = "6")]
    pub sender_removed: bool,
    #[prost(uint32, tag = "7")]
    pub feature_level: u32,
    #[prost(uint64, tag = "8")]
    pub applied: u64,
    #[prost(string, tag = "9")]
    pub state_hash: String,
    #[prost(uint64, tag = "110")]
    pub incarnation: u64,
    #[prost(string, tag = "111")]
    pub compared_hash: String,
    #[prost(bool, tag = "112")]
    pub sender_is_member: bool,
}

/// Splits a gRPC frame into messages. Returns `None` if one is incomplete or compressed.
pub fn messages(frame: &Bytes) -> Option<Vec<Bytes>> {
    let (mut found, mut rest) = (Vec::new(), frame.clone());
    while !rest.is_empty() {
        let head = rest.get(..5)?;
        if head[0] != 0 {
            return None;
        }
        let length = u32::from_be_bytes(head[1..5].try_into().ok()?) as usize;
        if rest.len() < 5 + length {
            return None;
        }
        found.push(rest.slice(5..5 + length));
        rest = rest.slice(5 + length..);
    }
    Some(found)
}

pub fn frame(messages: &[Bytes]) -> Bytes {
    let mut frame = BytesMut::new();
    for message in messages {
        frame.put_u8(0);
        frame.put_u32(u32::try_from(message.len()).expect("a message is under 4 GiB"));
        frame.put_slice(message);
    }
    frame.freeze()
}
