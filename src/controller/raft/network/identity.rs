//! Request headers that authenticate and address calls between controllers.

use tonic::{Request, Status, metadata::MetadataMap};

use crate::raft::NodeId;
use drigs_core::model::lineage::{self, Relation};

/// The credentials that this controller sends with each request to another controller. The request also names its intended
/// recipient, so that any other controller rejects it.
#[derive(Clone)]
pub struct Identity {
    pub id: NodeId,
    /// Random ID of this process, which distinguishes it from a process that uses a copy of its data directory.
    pub incarnation: u64,
    pub token: Option<String>,
}

const FROM: &str = "drigs-from";
const INCARNATION: &str = "drigs-incarnation";
const TO: &str = "drigs-to";
const CLUSTER: &str = "drigs-cluster";
const TOKEN: &str = "authorization";

impl Identity {
    /// Wraps `message` in a request with the sender, target, cluster and token headers.
    pub fn request<T>(&self, message: T, to: NodeId, cluster_id: &str) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert(FROM, self.id.into());
        metadata.insert(INCARNATION, self.incarnation.into());
        metadata.insert(TO, to.into());
        // Invalid header values are omitted, so the receiver rejects the request.
        if let Ok(cluster_id) = cluster_id.parse() {
            metadata.insert(CLUSTER, cluster_id);
        }
        let token = self.token.as_ref().map(|token| format!("Bearer {token}").parse());
        if let Some(Ok(token)) = token {
            metadata.insert(TOKEN, token);
        }
        request
    }

    /// Checks that a request carries the cluster secret and is addressed to this controller.
    pub fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let sender = header(metadata, FROM);
        if let Some(token) = &self.token {
            let expected = blake3::hash(format!("Bearer {token}").as_bytes());
            // Hashes are compared in constant time.
            if blake3::hash(header(metadata, TOKEN).as_bytes()) != expected {
                return Err(Status::unauthenticated(format!(
                    "controller {sender} does not present this cluster's token, so its request is rejected: give all controllers the same token"
                )));
            }
        }
        let target = header(metadata, TO);
        if target != self.id.to_string() {
            return Err(Status::failed_precondition(format!(
                "this is controller {}, but controller {sender} expects controller {target} at this address: check the addresses in --peers",
                self.id
            )));
        }
        Ok(())
    }
}

/// Compares the calling controller's cluster ID, from the request's headers, with this controller's cluster ID (`own`). Returns how
/// the two are related, and the caller's cluster ID.
///
/// The IDs can be equal or unrelated. One can also be a successor of the other, because `drigs cluster recover` gives a cluster a
/// new ID.
pub fn relation<'a>(
    metadata: &'a MetadataMap,
    own: Option<&str>,
) -> Result<(Relation, &'a str), Status> {
    let own = own.ok_or_else(|| {
        Status::failed_precondition("this controller has not joined a cluster yet")
    })?;
    let peer_cluster = header(metadata, CLUSTER);
    Ok((lineage::relation(own, peer_cluster), peer_cluster))
}

pub fn sender(metadata: &MetadataMap) -> NodeId {
    header(metadata, FROM).parse().unwrap_or_default()
}

/// Returns the random ID that the calling process chose at startup, or 0 if it runs an older DRIGS version that sends none.
pub fn incarnation(metadata: &MetadataMap) -> u64 {
    header(metadata, INCARNATION).parse().unwrap_or_default()
}

fn header<'a>(metadata: &'a MetadataMap, key: &str) -> &'a str {
    metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
