//! Parsing and validation of the controller's flags.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::Args;

use crate::{
    blobs::{StorageArgs, StorageConfig},
    daemon::tls,
    gateway::address::GatewayArgs,
    workers::lease::Lease,
};
use drigs_client::rpc::{
    secret::Secret,
    tls::{Tls, TlsArgs},
};
use drigs_client::telemetry::LogFormat;
use drigs_core::level::{FEATURE_LEVEL, FLOOR};
use drigs_core::model::{Bytes, Millis, Role, TokenName};

/// Flags of `drigs-controller`.
#[derive(Args, Clone, Debug)]
pub struct ControllerArgs {
    /// ID of this controller in --peers
    #[arg(long, env = "DRIGS_ID", default_value_t = 1)]
    pub id: u64,
    /// All controllers of a new cluster, identical on each: 1=host:7070,2=host:7070,3=host:7070. To join an existing cluster,
    /// list its controllers and this one. Once formed, the cluster tracks its own membership
    #[arg(long, env = "DRIGS_PEERS")]
    pub peers: Option<String>,
    /// Directory for the Raft log and the cluster state
    #[arg(
        long,
        env = "DRIGS_DATA_DIR",
        value_name = "DIR",
        default_value = "drigs-data/controller"
    )]
    pub data_dir: PathBuf,
    /// gRPC listen address for clients, workers and other controllers
    #[arg(long, env = "DRIGS_LISTEN", value_name = "ADDRESS", default_value = "127.0.0.1:7070")]
    pub listen: SocketAddr,
    /// HTTP listen address for the dashboard, the /v1 API and /metrics
    #[arg(long, env = "DRIGS_HTTP", value_name = "ADDRESS", default_value = "127.0.0.1:8000")]
    pub http: SocketAddr,
    #[command(flatten, next_help_heading = "Security")]
    pub secret: Secret,
    #[command(flatten)]
    pub tls: TlsArgs,
    /// Allow unauthenticated access for anyone who can reach the port
    #[arg(long, env = "DRIGS_INSECURE", value_parser = clap::builder::BoolishValueParser::new())]
    pub insecure: bool,
    /// API calls per second allowed for each token, with bursts of ten times as many; 0 disables the limit. The cluster secret is
    /// exempt
    #[arg(long, env = "DRIGS_CALLS_PER_SECOND", visible_alias = "rate-limit", value_name = "N", default_value_t = CALLS_PER_SECOND)]
    pub calls_per_second: u32,
    /// Time without a heartbeat after which a worker is unreachable. A disconnected worker keeps its jobs running for at least
    /// half this time
    #[arg(long, env = "DRIGS_LEASE", help_heading = "Timeouts", value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    pub lease: Millis,
    /// Interval between the leader's Raft heartbeats
    #[arg(long, env = "DRIGS_HEARTBEAT", value_name = "TIME", default_value = "60ms", value_parser = parse_duration)]
    #[arg(help_heading = "Timeouts")]
    pub heartbeat: Millis,
    /// Minimum time without a leader heartbeat before a follower starts an election
    #[arg(long, env = "DRIGS_ELECTION_MIN", value_name = "TIME", default_value = "200ms", value_parser = parse_duration)]
    #[arg(help_heading = "Timeouts")]
    pub election_min: Millis,
    /// Maximum time without a leader heartbeat before a follower starts an election
    #[arg(long, env = "DRIGS_ELECTION_MAX", value_name = "TIME", default_value = "400ms", value_parser = parse_duration)]
    #[arg(help_heading = "Timeouts")]
    pub election_max: Millis,
    /// Number of automatic state backups to keep in the data directory, under snapshots/; 0 disables them
    #[arg(
        long,
        env = "DRIGS_KEEP_SNAPSHOTS",
        help_heading = "Storage and upgrades",
        value_name = "N",
        default_value_t = 3
    )]
    pub keep_snapshots: usize,
    /// Interval between automatic state backups
    #[arg(long, env = "DRIGS_SNAPSHOT_EVERY", value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    #[arg(help_heading = "Storage and upgrades", visible_alias = "snapshot-interval")]
    pub snapshot_every: Millis,
    /// Never compact the Raft log, so that it can be inspected later. The log grows without limit
    #[arg(long, env = "DRIGS_KEEP_LOG", help_heading = "Storage and upgrades", value_parser = clap::builder::BoolishValueParser::new())]
    pub keep_log: bool,
    /// Highest feature level (the cluster-wide version that enables new features) to upgrade to. Set this to keep a rollback to
    /// an older DRIGS possible [default: the newest supported]
    #[arg(
        long,
        env = "DRIGS_MAX_FEATURE_LEVEL",
        help_heading = "Storage and upgrades",
        value_name = "N"
    )]
    pub max_feature_level: Option<u32>,
    /// Export job traces to this OpenTelemetry collector (OTLP over gRPC), such as http://HOST:4317 [default:
    /// $OTEL_EXPORTER_OTLP_ENDPOINT, or disabled]
    #[arg(long, env = "DRIGS_OTLP", help_heading = "Observability", value_name = "URL")]
    pub otlp: Option<String>,
    /// Log format
    #[arg(
        long,
        env = "DRIGS_LOG_FORMAT",
        help_heading = "Observability",
        value_name = "FORMAT",
        value_enum,
        default_value_t
    )]
    pub log_format: LogFormat,
    #[command(flatten)]
    pub gateway: GatewayArgs,
    #[command(flatten)]
    pub storage: StorageArgs,
    #[command(flatten)]
    pub history: HistoryArgs,
}

/// Flags for the file that keeps events, audit records and utilization.
#[derive(Args, Clone, Debug)]
pub struct HistoryArgs {
    /// Size limit of the file that keeps events, audit records and utilization, at least 8M; the oldest events are deleted first
    #[arg(long, env = "DRIGS_HISTORY_MAX_SIZE", value_name = "SIZE", default_value = "128M", value_parser = parse_history_size)]
    #[arg(help_heading = "Observability")]
    pub history_max_size: Bytes,
}

/// Minimum size limit of the history file. Thirty days of utilization samples take about 2 MiB of it.
const MIN_HISTORY_SIZE: Bytes = Bytes::from_mib(8);

/// Default API rate limit per token, high enough for many scripts at once.
pub const CALLS_PER_SECOND: u32 = 1000;

/// Validated configuration of a controller.
#[derive(Clone, Debug)]
pub struct Config {
    pub id: u64,
    pub peers: BTreeMap<u64, String>,
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    pub http: SocketAddr,
    pub token: Option<String>,
    /// The role of local Unix users who send no token, in a cluster that has no cluster secret. Root and the controller's own user
    /// always have full access. `None` (`--insecure`) disables authentication in such a cluster.
    pub local_user_role: Option<Role>,
    pub tls: Option<Tls>,
    pub calls_per_second: u32,
    pub lease: Lease,
    pub heartbeat: Millis,
    pub election_min: Millis,
    pub election_max: Millis,
    pub keep_snapshots: usize,
    pub snapshot_every: Millis,
    pub keep_log: bool,
    pub max_feature_level: u32,
    pub otlp: Option<String>,
    pub gateway: GatewayArgs,
    pub storage: StorageConfig,
    pub history: HistoryArgs,
}

impl ControllerArgs {
    /// Validates the flags. An error names the invalid flag and its allowed values.
    pub fn check(self) -> anyhow::Result<Config> {
        let token = self.secret.read()?;
        ensure!(
            token.is_some() || self.insecure || is_loopback(self.listen),
            "--listen {} is reachable from other machines; pass --token-file, or --insecure to allow unauthenticated access",
            self.listen
        );
        ensure!(
            token.as_deref().and_then(TokenName::of).is_none(),
            "a controller needs the cluster secret, but was given an access token from `drigs token create`; give all controllers the same secret with --token-file"
        );
        ensure!(self.id > 0, "--id 0 is invalid: controllers are numbered from 1");
        ensure!(
            self.lease >= Millis::from_secs(1) && self.lease <= Millis::from_hours(1),
            "--lease {} is out of range: 1s to 1h",
            self.lease
        );
        ensure!(
            self.heartbeat.0 >= 10
                && self.election_min.0 >= 2 * self.heartbeat.0
                && self.election_max > self.election_min,
            "invalid Raft timings: --heartbeat must be at least 10ms, --election-min at least twice --heartbeat, and --election-max above --election-min"
        );
        ensure!(
            self.election_max.0 * 4 <= self.lease.0,
            "--election-max {} must be at most a quarter of --lease {}",
            self.election_max,
            self.lease
        );
        ensure!(
            self.snapshot_every >= Millis::from_secs(1) && self.keep_snapshots <= 10_000,
            "--snapshot-every {} must be at least 1s, and --keep-snapshots {} at most 10000",
            self.snapshot_every,
            self.keep_snapshots
        );
        let max_feature_level = self.max_feature_level.unwrap_or(FEATURE_LEVEL);
        ensure!(
            (FLOOR..=FEATURE_LEVEL).contains(&max_feature_level),
            "--max-feature-level {max_feature_level} is out of range: {FLOOR} to {FEATURE_LEVEL}; raise or remove it"
        );
        let peers = match &self.peers {
            Some(text) => parse_peers(text).with_context(|| format!("--peers {text}"))?,
            None => BTreeMap::from([(self.id, self.listen.to_string())]),
        };
        ensure!(
            peers.contains_key(&self.id),
            "--id {} is not among --peers {}",
            self.id,
            self.peers.as_deref().unwrap_or_default()
        );
        let addresses = tls::Addresses {
            listeners: [self.listen, self.http],
            gateway: &self.gateway,
            id: self.id,
            peers: &peers,
        };
        let tls = tls::choose(self.tls, token.as_deref(), &self.data_dir, addresses)?;
        // The workers of an ordinary user run every job as that user, so other users must not submit jobs.
        let role = if rustix::process::geteuid().is_root() { Role::User } else { Role::Viewer };
        Ok(Config {
            id: self.id,
            peers,
            data_dir: self.data_dir,
            listen: self.listen,
            http: self.http,
            token,
            local_user_role: (!self.insecure).then_some(role),
            tls,
            calls_per_second: self.calls_per_second,
            lease: Lease { length: self.lease },
            heartbeat: self.heartbeat,
            election_min: self.election_min,
            election_max: self.election_max,
            keep_snapshots: self.keep_snapshots,
            snapshot_every: self.snapshot_every,
            keep_log: self.keep_log,
            max_feature_level,
            gateway: self.gateway,
            storage: self.storage.check()?,
            history: self.history,
            otlp: self.otlp.or_else(|| std::env::var("OTEL_EXPORTER_OTLP_ENDPOINT").ok()),
        })
    }
}

/// Whether only this machine can reach `address`. Also true for IPv4-mapped loopback addresses.
pub(crate) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Parses a `--peers` value such as `1=host:7070,2=host:7070`.
fn parse_peers(text: &str) -> anyhow::Result<BTreeMap<u64, String>> {
    let mut peers = BTreeMap::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let Some((id, address)) = part.split_once('=') else {
            bail!("`{part}` is not ID=HOST:PORT");
        };
        let id: u64 =
            id.parse().with_context(|| format!("`{id}` is not a numeric controller ID"))?;
        ensure!(id > 0, "controller IDs start at 1");
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        ensure!(port.is_some(), "`{address}` has no port: write HOST:PORT");
        ensure!(
            !peers.values().any(|known| known == address),
            "{address} is named twice in the list of controllers: each controller needs its own address"
        );
        ensure!(
            peers.insert(id, address.to_owned()).is_none(),
            "controller {id} is named twice in the list of controllers: each controller needs its own ID"
        );
    }
    ensure!(!peers.is_empty(), "the list of controllers is empty");
    Ok(peers)
}

fn parse_history_size(text: &str) -> Result<Bytes, String> {
    match Bytes::parse(text, Bytes::from_mib(1)) {
        Ok(size) if size < MIN_HISTORY_SIZE => Err(format!("the minimum is {MIN_HISTORY_SIZE}")),
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn parse_duration(text: &str) -> Result<Millis, String> {
    Millis::parse(text, Millis::from_secs(1)).map_err(|error| error.to_string())
}
