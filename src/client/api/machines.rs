//! The messages about managed machines: those that `drigs init` and `drigs join` set up, on which a machine agent runs the daemons.
//!
//! A *candidate* is a machine that may run a controller. It holds the cluster's [`Management`] file.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::api::SecretValue;
use drigs_core::model::{
    Bytes, Contender, Lineage, Millis, Problem, Timestamp, TokenHash, revocations::Revocations,
};

/// The credentials and settings that all candidates share. A controller manages machines if its data directory has this file.
#[derive(Clone, Serialize, Deserialize, derive_more::Debug)]
#[debug("Management {{ .. }}")]
pub struct Management {
    pub secret: String,
    /// The certificate and the key of the cluster's CA, in PEM format.
    pub ca: String,
    pub ca_key: String,
    /// Whether root set up the cluster. Machines without root, whose jobs could read this file, are then no candidates.
    pub isolated: bool,
    pub replace_after: Millis,
    pub certificate_lifetime: Millis,
    pub backup_every: Millis,
    /// Variables of all controllers.
    pub controller_env: BTreeMap<String, String>,
}

impl Management {
    pub const FILE: &str = "management.json";
}

/// Exit code of a managed controller whose data is damaged, outdated or gone.
pub const EXIT_DAMAGED: i32 = 65;
/// The longest time for which a machine that starts waits to learn whether the lab was rebuilt without it.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(30);

/// The files through which a machine agent informs its controller, relative to the machine's directory.
pub mod files {
    /// Its `program` is the hash of the controller's program.
    pub const CONTROLLER_LAUNCH: &str = "controller-launch.json";
    /// The hash of the last program that passed its probation. With any other program, the machine may still return to this one.
    pub const COMMITTED_PROGRAM: &str = "programs/committed";
    /// A [`KnownLineage`](super::KnownLineage).
    pub const LINEAGE: &str = "controller-config/lineage.json";
    /// The controllers' addresses by id, where they differ from those in the Raft membership.
    pub const MOVED: &str = "controller-config/moved.json";
    /// The last [`Work`](drigs_core::model::contest::Work) that a leader has told the machine, beside [`LINEAGE`].
    pub const WORK: &str = "work.json";
    /// The file of [`Revocations`](super::Revocations). The agent keeps one beside [`LINEAGE`], and the controller one in its data directory.
    pub const REVOCATIONS: &str = "revocations.json";
    /// Exists while the machine [asks](super::ASK_TIMEOUT) the others. Its controller then accepts no writes.
    pub const ASKING: &str = "controller-config/asking";
    /// The [`Work`](drigs_core::model::contest::Work) with which a controller has stopped, in its data directory.
    pub const FINAL_WORK: &str = "final-work.json";
    /// The controller's [`PortStatus`](super::PortStatus), in its data directory.
    pub const PORTS: &str = "ports.json";

    pub fn program(hash: &str) -> String {
        format!("programs/{hash}/drigs")
    }
}

/// The state of a controller's optional ports: those of the HTTP API and of the gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortStatus {
    /// The configured port, also while the controller cannot listen on it.
    pub http_port: u16,
    pub problems: Vec<Problem>,
}

/// Returns the gateway's default port, which derives from the HTTP port. To avoid a collision, returns `None` if the HTTP port or
/// any controller's gRPC port is 61000 or higher, where the default gateway ports lie.
pub fn default_gateway_port(http: u16, grpc: impl IntoIterator<Item = u16>) -> Option<u16> {
    /// It is above Linux's ephemeral range, which avoids ports that the kernel assigns. It is also far from the ports that operators
    /// usually give to other controllers on the same machine.
    const FIRST: u16 = 61_000;
    const COUNT: u16 = 4000;
    grpc.into_iter().chain([http]).all(|port| port < FIRST).then_some(FIRST + http % COUNT)
}

/// What a machine knows about the lineage of its cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KnownLineage {
    pub current: Lineage,
    /// The lineage that a rebuild on this machine begins. It is stored before its id is known.
    pub next: Option<Lineage>,
}

impl KnownLineage {
    /// Returns the lineage of the machine's cluster, which has this id. A rebuild by hand always needs a confirmation.
    pub fn of(&self, cluster_id: &str) -> Lineage {
        let known = match &self.next {
            _ if self.current.cluster_id == cluster_id => self.current.clone(),
            Some(next) => next.clone(),
            None => Lineage { is_unconfirmed: false, ..self.current.clone() },
        };
        Lineage { cluster_id: cluster_id.to_owned(), ..known }
    }
}

#[derive(Clone, Debug)]
pub struct MachineJoin {
    /// A machine has the UUID of its worker.
    pub machine: Uuid,
    pub name: String,
    /// The hash of the worker's own token.
    pub token_hash: TokenHash,
    /// Asks to become a candidate; see [`JoinLine`](crate::rpc::join_line::JoinLine).
    pub permit: Option<TokenHash>,
    /// The cluster that the machine's existing data belongs to.
    pub cluster_id: Option<String>,
    pub now: Timestamp,
}

#[derive(Clone, Debug)]
pub struct MachineJoined {
    pub cluster_id: String,
    /// The [`Management`] file, for a candidate.
    pub management: Option<SecretValue>,
}

/// A machine agent's heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineReport {
    pub machine: Uuid,
    pub name: String,
    pub cluster_id: String,
    /// Where a candidate's controller listens, or would.
    pub address: Option<String>,
    /// The id of the controller whose data the machine has.
    pub controller: Option<u64>,
    pub leaving: bool,
    pub version: String,
    pub architecture: String,
    /// The hash of the agent's program.
    pub program: String,
    pub accepts_upgrades: bool,
    pub upgrade: Option<UpgradeResult>,
    /// When the newest backup on this machine was taken.
    pub backup_at: Option<Timestamp>,
    pub problems: Vec<String>,
    /// `None` for a machine that is known only from its record.
    #[serde(skip)]
    pub health: Option<MachineHealth>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineHealth {
    /// The highest feature level of the agent's program.
    pub feature_level: u32,
    pub controller_program: String,
    /// See [`files::COMMITTED_PROGRAM`].
    pub on_probation: bool,
    /// The disk space that more job data may take.
    pub room: Bytes,
    /// The controllers that the machine cannot call.
    pub unreachable: Vec<u64>,
    /// The report's `problems`, with their parts.
    pub problems: Vec<Problem>,
    /// The machine's clock. `None` from an agent that does not compare the lineages' writes either.
    pub now: Option<Timestamp>,
    /// Whether its controller cannot run again with its data.
    pub is_damaged: bool,
    /// The machine's own cluster, and each other cluster of the lab that replied to its last report.
    pub contenders: Vec<Contender>,
    /// The digest of a candidate's revocations.
    pub revocations_digest: Option<u64>,
    /// Those revocations, unless the leader is known to have them.
    pub revocations: Option<Revocations>,
    pub set_aside: Vec<SetAside>,
    /// The ids of the last clusters that the machine has left for another of the lab.
    pub former_clusters: Vec<String>,
    /// A candidate's HTTP port, once its controller has tried it. `None` from an agent that cannot move it.
    pub http_port: Option<u16>,
    /// Asks for [`MachineOrders::hosts`].
    pub wants_hosts: bool,
}

/// A directory with data that a machine keeps but no longer uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAside {
    /// Its path in the machine's directory.
    pub name: String,
    pub size: Bytes,
    /// What it holds, and why.
    pub note: String,
    /// Why the last deletion failed.
    pub error: Option<String>,
}

#[derive(Clone, Debug)]
pub struct SetAsideId {
    pub machine: Uuid,
    pub name: String,
}

#[derive(Clone, Debug)]
pub struct HttpPortOrder {
    pub machine: Uuid,
    pub port: u16,
}

impl HttpPortOrder {
    /// A controller does not run as root, so it cannot use lower ports.
    pub const MIN_PORT: u16 = 1024;
}

/// An admin's choice of the cluster that goes on.
#[derive(Clone, Debug)]
pub struct ClusterChoice {
    pub cluster_id: String,
    /// The clusters whose loss the admin has confirmed. Without any, the call only asks.
    pub losers: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct ChoiceEffects {
    /// Describes what each other cluster would lose, by its id.
    pub losses: BTreeMap<String, String>,
}

impl MachineReport {
    pub const MAX_PROBLEMS: usize = 8;
    /// Maximum number of set-aside directories, and of former clusters.
    pub const MAX_LISTED: usize = 64;
    /// Maximum number of characters in a problem, or in an upgrade's error.
    pub const MAX_TEXT: usize = 2000;
}

/// A controller's answer to a [`MachineReport`]. Only a leader that has just confirmed its quorum orders changes.
#[derive(Clone, Debug, Default)]
pub struct MachineOrders {
    pub cluster_id: String,
    pub is_leader: bool,
    pub members: BTreeMap<u64, String>,
    /// The addresses of all candidates, at which a machine looks for the cluster when no known member leads.
    pub candidates: Vec<String>,
    /// Start an empty controller with this id.
    pub start_controller: Option<u64>,
    /// The reported controller is no member: stop it, and never start it again.
    pub retire_controller: bool,
    pub take_backups: bool,
    pub upgrade: Option<UpgradeOrder>,
    pub view: Option<MachineView>,
    pub contender: Option<Contender>,
    /// The address of each machine that may run a controller, by machine name.
    pub names: BTreeMap<String, String>,
    pub feature_level: u32,
    pub fresh_ids: Option<FreshIds>,
    /// The leader's revocations, if they differ from the machine's.
    pub revocations: Option<Revocations>,
    /// Whether any candidate is silent or in another cluster, so that the lab may have been rebuilt there.
    pub misses_candidates: bool,
    /// The name of the [`SetAside`] to delete.
    pub delete_set_aside: Option<String>,
    /// The port to which `drigs cluster http-port` moves this machine's HTTP API. `None` keeps the current one.
    pub http_port: Option<u16>,
    /// The names and addresses of the cluster's machines, which jobs reach without a proxy.
    pub hosts: Vec<String>,
}

/// The lowest job id and attempt number that a rebuilt cluster gives out. Another lineage may have used them too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreshIds {
    pub job: u64,
    pub attempt: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineView {
    #[serde(flatten)]
    pub report: MachineReport,
    pub online: bool,
    pub role: MachineRole,
    /// Whether its controller answers the leader and has caught up.
    pub controller_ready: bool,
    pub worker: Option<MachineWorker>,
    /// Whether the leader has considered this machine, and is changing no roles.
    pub roles_settled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineWorker {
    pub heard_ms_ago: Option<u64>,
    pub running: u64,
    /// Why the worker cannot start jobs. Draining is no fault.
    pub fault: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineRole {
    Voter,
    /// Runs a learner.
    Copy,
    /// A candidate without a controller.
    Spare,
    /// No candidate.
    Worker,
}

/// A part of a `drigs` program, which is named by its BLAKE3 hash in hexadecimal.
#[derive(Clone, Debug)]
pub struct ProgramChunk {
    pub program: String,
    pub offset: u64,
    /// Empty in a request to read, and at the end of the program.
    pub data: bytes::Bytes,
}

impl ProgramChunk {
    pub const SIZE: usize = 1 << 20;
    pub const MAX_PROGRAM_SIZE: u64 = 1 << 30;
}

/// A controller's program, which a machine without DRIGS can download over plain HTTP from the gRPC port.
#[derive(Clone, Debug)]
pub struct ProgramDownload {
    /// The path in the URL.
    pub path: String,
    /// The program's SHA-256 hash in hexadecimal, as `sha256sum` prints it.
    pub sha256: String,
    pub size: u64,
    /// As `uname -m` prints it.
    pub architecture: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeOrder {
    /// A random number. A machine carries out each order once.
    pub id: u64,
    pub machine: Uuid,
    pub program: String,
    pub controller_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeResult {
    pub id: u64,
    /// Why the machine kept its previous program.
    pub error: Option<String>,
}

/// The files of a controller's `secret-keys` directory, by name.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct KeyFiles {
    pub files: BTreeMap<String, String>,
}

impl MachineView {
    /// Returns why the machine's daemons do not all work.
    pub fn fault(&self) -> Option<String> {
        let is_member = matches!(self.role, MachineRole::Voter | MachineRole::Copy);
        Some(String::from(match &self.worker {
            _ if !self.online => "offline",
            _ if is_member && !self.controller_ready => "its controller is unreachable or behind",
            Some(MachineWorker { fault: Some(fault), .. }) => fault,
            Some(MachineWorker { heard_ms_ago: Some(_), .. }) => return None,
            Some(_) | None => "its worker is not connected",
        }))
    }
}

impl MachineRole {
    pub fn name(self) -> &'static str {
        match self {
            MachineRole::Voter => "voter",
            MachineRole::Copy => "copy",
            MachineRole::Spare => "spare",
            MachineRole::Worker => "worker",
        }
    }
}
