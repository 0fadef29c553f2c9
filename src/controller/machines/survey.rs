//! The leader's measurements of the controllers' job data and of the spares' ports.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;

use crate::raft::NodeId;
use drigs_client::{api::blob::StorageStatus, rpc::connector::Connector};
use drigs_core::model::{Bytes, Collect as _};

#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// Empty if the job data is in a bucket.
    pub copies: Vec<StorageStatus>,
    /// Whether each spare's port can be called, by address.
    pub ports: BTreeMap<String, bool>,
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

impl Survey {
    /// Returns the size of the job data.
    pub fn used(&self) -> Bytes {
        self.copies.iter().map(|it| it.used_bytes).max().unwrap_or_default()
    }

    /// Returns the number of chunks that a controller lacks although another has them, or `None` while that is unknown.
    pub fn lacking(&self, id: NodeId) -> Option<u64> {
        if self.copies.is_empty() {
            return Some(0);
        }
        let lost = self.copies.iter().filter_map(|it| it.missing_chunks).min()?;
        Some(self.copies.iter().find(|it| it.controller == id)?.missing_chunks? - lost)
    }
}

/// Nothing listens on a spare's port, so a refusal shows that the packet has arrived and that the port is free.
pub async fn check_ports(connector: &Connector, addresses: Vec<String>) -> BTreeMap<String, bool> {
    let check = |address: String| async move {
        let is_open = connector.is_refused(&address, CONNECT_TIMEOUT).await;
        (address, is_open)
    };
    join_all(addresses.into_iter().map(check)).await.into_map()
}
