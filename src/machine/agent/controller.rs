//! The files of this machine's controller.

use std::os::unix::fs::{MetadataExt as _, chown};

use serde::Deserialize;
use tracing::info;

use crate::{
    is_root,
    layout::{Layout, Readers, account, create_dir, link, load, remove, rename, write},
    records::Endpoint,
};
use drigs_client::api::machines::Management;
use drigs_client::rpc::authority;
use drigs_core::model::Timestamp;
use drigs_worker::system::clock::wall_clock;

/// A part of the controller's `node.json`.
#[derive(Deserialize)]
pub struct Node {
    pub node_id: u64,
    pub cluster_id: Option<String>,
}

pub fn node(layout: &Layout) -> anyhow::Result<Node> {
    load(&layout.controller().join("node.json"))
}

pub fn cluster_id(layout: &Layout) -> Option<String> {
    node(layout).ok()?.cluster_id
}

/// Creates the data directory, and marks it as managed.
pub fn prepare(layout: &Layout) -> anyhow::Result<()> {
    let dir = layout.controller();
    if !dir.exists() {
        create_dir(&dir, Readers::Owner)?;
    }
    if is_root() && dir.metadata()?.uid() == 0 {
        let account = account()?;
        chown(&dir, Some(account.uid.as_raw()), Some(account.gid.as_raw()))?;
    }
    link(&dir.join(Management::FILE), &layout.management()).map(drop)
}

/// Sets the data directory of a stopped controller aside, in place of the previous one. One that never joined is deleted.
pub fn retire(layout: &Layout) -> anyhow::Result<()> {
    if node(layout).is_ok_and(|node| node.cluster_id.is_none()) {
        return remove(&layout.controller());
    }
    if layout.controller().exists() {
        remove(&layout.retired())?;
        rename(&layout.controller(), &layout.retired())?;
    }
    Ok(())
}

/// Issues a certificate once a third of the lifetime has passed, or the clock was set back. Returns the current one's time of issue.
/// The machine signs it itself, so this also works after all certificates of the cluster have expired.
pub fn renew(
    layout: &Layout,
    management: &Management,
    endpoint: &Endpoint,
    issued_at: Option<Timestamp>,
) -> anyhow::Result<Timestamp> {
    let (now, lifetime) = (wall_clock(), management.certificate_lifetime);
    let is_fresh = |at: &Timestamp| *at <= now && now.since(*at).0 < lifetime.0 / 3;
    if let Some(at) = issued_at.filter(|at| is_fresh(at) && layout.certificate().exists()) {
        return Ok(at);
    }
    let issued = authority::issue(&management.ca_key, &endpoint.host, now, lifetime)?;
    write(&layout.certificate(), issued.certificate + &issued.key, Readers::Controller)?;
    info!(%lifetime, "issued a certificate");
    Ok(now)
}
