//! What a machine stores. Later versions read these files, so a new field needs a default.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::layout::{Layout, load_if_present};
use drigs_client::api::machines::{MachineReport, MachineRole, UpgradeResult};
use drigs_core::model::Timestamp;

pub type Env = BTreeMap<String, String>;

/// The owner's choices. Only the commands write them, except that the agent stores an admin's new HTTP port.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub machine: Uuid,
    pub name: String,
    /// `None` unless the machine is a candidate.
    pub endpoint: Option<Endpoint>,
    /// The addresses in the latest join line.
    pub seeds: Vec<String>,
    pub worker_env: Env,
    pub controller_env: Env,
    pub accepts_upgrades: bool,
    pub foreground: bool,
    /// The machine created a cluster, whose policies are not set yet.
    pub needs_policies: bool,
    pub leaving: bool,
}

/// Where a candidate's controller listens.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
    pub http_port: u16,
    pub gateway_port: Option<u16>,
}

/// What the agent has learned and done. Commands write it only while the agent is stopped.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub cluster_id: String,
    pub members: Vec<String>,
    pub candidates: BTreeSet<String>,
    pub controller: Option<Controller>,
    /// The worker's `--join`. The worker follows the controllers by itself, so this changes only when it has lost them.
    pub worker_join: Vec<String>,
    /// The hash of the program of the agent and the worker.
    pub program: String,
    pub controller_program: String,
    pub upgrade: Option<UpgradeResult>,
    pub certificate_at: Option<Timestamp>,
    /// The hash of the certificate's file and of the names in it.
    #[serde(default)]
    pub certificate_hash: String,
    /// Always written as `true`. The previous release reads it after a rollback, and would otherwise take this agent for an old one.
    #[serde(default)]
    pub commits_programs: bool,
    /// The committed program before the current one, and its highest feature level.
    #[serde(default)]
    pub previous_program: Option<(String, u32)>,
    /// The cluster's feature level, or 0 if that is unknown.
    #[serde(default)]
    pub feature_level: u32,
    /// The address of each machine that may run a controller, by machine name.
    #[serde(default)]
    pub names: BTreeMap<String, String>,
    /// The members' addresses by id.
    #[serde(default)]
    pub ids: BTreeMap<u64, String>,
    /// The members' ids by the name of their machine.
    #[serde(default)]
    pub controllers: BTreeMap<String, u64>,
    /// The clusters that the machine has left, newest first.
    #[serde(default)]
    pub former_clusters: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Controller {
    pub id: u64,
    pub peers: BTreeMap<u64, String>,
}

/// What the agent tells a waiting command.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The [digest](Settings::digest) of the settings that the agent has applied.
    pub settings: String,
    /// `None` while the cluster does not answer.
    pub role: Option<MachineRole>,
    pub has_controller: bool,
    pub roles_settled: bool,
    /// Why the machine does not work yet.
    pub fault: Option<String>,
    /// Whether `fault` is that a daemon cannot start, or is refused.
    pub is_failing: bool,
    /// The machine has another machine's identity, and takes no part in the cluster.
    #[serde(default)]
    pub is_duplicate: bool,
    pub problems: Vec<String>,
}

/// Interval at which a command reads the [`Status`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the agent's status, once it has applied these settings.
pub fn current_status(layout: &Layout, settings: &Settings) -> anyhow::Result<Option<Status>> {
    let status: Option<Status> = load_if_present(&layout.status())?;
    Ok(status.filter(|it| it.settings == settings.digest()))
}

impl Settings {
    pub fn digest(&self) -> String {
        blake3::hash(&serde_json::to_vec(self).expect("all keys are strings")).to_string()
    }
}

impl Endpoint {
    pub fn address(&self) -> String {
        match self.host.parse() {
            Ok(ip) => SocketAddr::new(ip, self.port).to_string(),
            Err(_) => format!("{}:{}", self.host, self.port),
        }
    }

    /// Whether the host is an address of this machine.
    pub fn is_local(&self) -> bool {
        let bound = UdpSocket::bind((self.host.as_str(), 0)).and_then(|it| it.local_addr());
        bound.is_ok_and(|it| !it.ip().is_unspecified())
    }

    /// Returns the address to bind: all interfaces, unless the cluster is on loopback.
    pub fn listen(&self, port: u16) -> SocketAddr {
        let ip = match self.host.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => ip,
            Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            Err(_) if self.host == "localhost" => Ipv4Addr::LOCALHOST.into(),
            Ok(IpAddr::V4(_)) | Err(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, port)
    }
}

impl State {
    /// Returns whether the id is new.
    pub fn set_cluster(&mut self, id: &str) -> bool {
        let old = std::mem::replace(&mut self.cluster_id, id.to_owned());
        let is_new = old != id;
        self.former_clusters.insert(0, old);
        self.former_clusters.retain(|it| !it.is_empty() && it != id);
        self.former_clusters.truncate(MachineReport::MAX_LISTED);
        is_new
    }

    /// Makes this machine's controller the only known member.
    pub fn begin_with(&mut self, id: u64, address: String) {
        self.controller = Some(Controller { id, peers: BTreeMap::from([(id, address.clone())]) });
        self.ids = BTreeMap::from([(id, address.clone())]);
        self.members = vec![address];
        self.worker_join.clone_from(&self.members);
        self.controllers.clear();
    }

    /// Finds each member's machine by its address. A pair is then kept, because addresses can be wrong or swapped during a move.
    pub fn match_controllers(&mut self) {
        // A new leader may not know a name yet, so only another machine at the member's address ends such a pair.
        self.controllers.retain(|name, id| {
            self.ids.get(id).is_some_and(|at| {
                self.names.contains_key(name) || !self.names.values().any(|it| it == at)
            })
        });
        for (id, at) in &self.ids {
            let is_new = |name: &String| !self.controllers.contains_key(name);
            let found = self.names.iter().find(|(name, address)| *address == at && is_new(name));
            if let Some((name, _)) = found.filter(|_| !self.controllers.values().any(|it| it == id))
            {
                self.controllers.insert(name.clone(), *id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_outlasts_a_list_without_its_name_but_not_a_new_name() {
        let mut state = State::default();
        for (name, address, member, expected) in [
            ("c", "old", "old", "c"),
            ("a", "other", "typo", "c"),
            ("c", "new", "typo", "c"),
            ("d", "new", "new", "d"),
        ] {
            state.names = [(name.into(), address.into())].into();
            state.ids = [(3, member.into())].into();
            state.match_controllers();
            assert_eq!(state.controllers, [(expected.into(), 3)].into());
        }
    }
    use crate::launch::Launch;
    use drigs_client::api::machines::Management;

    #[test]
    fn the_first_format_of_each_file_is_readable() {
        let (settings, state, management, launch): (Settings, State, Management, Launch) =
            serde_json::from_str(include_str!("records-v1.json")).unwrap();
        assert_eq!(settings.endpoint.unwrap().address(), "[fd00::1]:7070");
        assert_eq!(state.controller.unwrap().peers[&2], "[fd00::1]:7070");
        assert_eq!(management.replace_after.to_string(), "15m");
        assert_eq!(launch.env["DRIGS_ID"], "2");
    }
}
