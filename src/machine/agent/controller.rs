//! The files and the address of this machine's controller.

use std::{
    os::unix::fs::{MetadataExt as _, chown},
    time::Duration,
};

use anyhow::Context as _;
use serde::Deserialize;
use tokio::time::timeout;
use tracing::info;

use crate::{
    cluster::Cluster,
    is_root,
    layout::{Layout, Readers, account, create_dir, link, load, remove, rename, write},
    process::output,
    records::{Endpoint, Settings, State},
};
use drigs_client::api::{json::rfc3339, machines::Management};
use drigs_client::rpc::authority;
use drigs_core::model::{Problem, ProblemKind, Timestamp};
use drigs_worker::system::{clock::wall_clock, machine::host_name};

/// What to do if a move finds no quorum.
pub const MOVE_REMEDY: &str = "if most controllers have new addresses, run the same `sudo drigs join --moved NAME=ADDRESS,...` on every machine; if they are lost, see `--recover` in `drigs help init`";
pub const MOVED_DATA_REMEDY: &str = "if you have moved the data, and the original will never run again, run `sudo drigs join --moved-data` on this machine";
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A part of the controller's `node.json`.
#[derive(Deserialize)]
pub struct Node {
    pub node_id: u64,
    pub cluster_id: Option<String>,
    /// The inode number of the data directory, in hexadecimal.
    home: Option<String>,
}

pub fn node(layout: &Layout) -> anyhow::Result<Node> {
    load(&layout.controller().join("node.json"))
}

pub fn cluster_id(layout: &Layout) -> Option<String> {
    node(layout).ok()?.cluster_id
}

/// Whether the controller refuses its data directory as a copy.
pub fn is_copied(layout: &Layout) -> bool {
    let home = node(layout).ok().and_then(|it| u64::from_str_radix(&it.home?, 16).ok());
    home.zip(layout.controller().metadata().ok()).is_some_and(|(home, dir)| home != dir.ino())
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

/// Issues a certificate once a third of the lifetime has passed, the clock was set back, or the file or a name has changed. The
/// machine signs it itself, so this also works after all certificates of the cluster have expired.
pub fn renew(
    layout: &Layout,
    management: &Management,
    (name, endpoint): (&str, &Endpoint),
    mut state: State,
) -> anyhow::Result<State> {
    let host = host_name();
    let aliases = [name, &host, host.split('.').next().unwrap_or_default()].map(String::from);
    let names = format!("{} {}", endpoint.host, aliases.join(" "));
    let (now, lifetime) = (wall_clock(), management.certificate_lifetime);
    let hash = |pem: &str| blake3::hash(format!("{names}\n{pem}").as_bytes()).to_string();
    let is_fresh = |at: Timestamp| at <= now && now.since(at).0 < lifetime.0 / 3;
    let stored = std::fs::read_to_string(layout.certificate()).unwrap_or_default();
    if !state.certificate_at.is_some_and(is_fresh) || hash(&stored) != state.certificate_hash {
        let issue = || {
            let issued = authority::issue_with_aliases(
                &management.ca_key,
                &endpoint.host,
                &aliases,
                now,
                lifetime,
            )?;
            let pem = issued.certificate + &issued.key;
            write(&layout.certificate(), &pem, Readers::Controller).map(|()| pem)
        };
        let pem = issue().map_err(|error| {
            let end = state.certificate_at.map(|at| rfc3339(at.0 + lifetime.0));
            let end = end.map_or_else(String::new, |at| format!(", which expires at {at}"));
            let cause = format!("cannot renew the certificate{end}: {error:#}");
            Problem::new(
                ProblemKind::Certificate,
                cause,
                "remove the cause, and the machine renews it at once",
            )
        })?;
        info!(%lifetime, "issued a certificate");
        (state.certificate_at, state.certificate_hash) = (Some(now), hash(&pem));
    }
    Ok(state)
}

/// Tells the cluster the controller's address, if `drigs join --address` has changed it.
pub async fn announce_address(
    layout: &Layout,
    settings: &Settings,
    mut state: State,
) -> anyhow::Result<State> {
    let (Some(endpoint), Some(own)) = (&settings.endpoint, &mut state.controller) else {
        return Ok(state);
    };
    let address = endpoint.address();
    if own.peers.insert(own.id, address.clone()).is_some_and(|old| old != address) {
        // The only voter is at none of the members' addresses.
        state.members.insert(0, address.clone());
        let cluster = Cluster::new(layout, settings, &state.members)?;
        let mut command = cluster.drigs(["cluster", "move", &own.id.to_string(), &address]);
        let moved = timeout(MOVE_TIMEOUT, output(&mut command)).await.context("no answer");
        moved.flatten().map_err(|error| {
            let cause = format!("cannot move the controller to {address}: {error:#}");
            Problem::new(ProblemKind::Port, cause, MOVE_REMEDY)
        })?;
        state.worker_join.clone_from(&state.members);
        info!(address, "moved the controller");
    }
    Ok(state)
}
