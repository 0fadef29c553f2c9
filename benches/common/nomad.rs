//! A Nomad cluster of three servers with default timeouts and no clients, and a client for its HTTP API.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    net::SocketAddr,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use anyhow::Context as _;
use hyper::Method;
use serde_json::{Value, json};
use tempfile::TempDir;
use test_lab::member::{Member, Memory};
use test_support::{ports, wait::try_wait_until_async};
use tokio::time::timeout;

use super::{http::HttpClient, namespace::Namespace};

const SERVERS: usize = 3;
const START_DEADLINE: Duration = Duration::from_secs(60);
const STATUS_DEADLINE: Duration = Duration::from_millis(500);
/// A server counts as caught up if it lags by at most this many entries.
const MAX_LAG: u64 = 100;

#[derive(Debug)]
pub struct Nomad {
    servers: BTreeMap<u64, Server>,
    /// The data directory, deleted after the processes have exited.
    dir: TempDir,
}

#[derive(Debug)]
struct Server {
    member: Member,
    http: String,
}

/// The addresses on which a server listens.
#[derive(Clone, Copy)]
struct Addresses {
    http: SocketAddr,
    rpc: SocketAddr,
    serf: SocketAddr,
}

/// A server's view of Raft.
struct RaftStatus {
    is_leader: bool,
    knows_leader: bool,
    voters: usize,
    applied: u64,
}

impl Nomad {
    pub async fn start(root: &Path, _: Namespace) -> anyhow::Result<Nomad> {
        let dir = tempfile::Builder::new()
            .prefix("nomad-")
            .tempdir_in(root)
            .with_context(|| format!("cannot create a directory in {}", root.display()))?;
        let free: Vec<_> = (0..3 * SERVERS).map(|_| ports::reserve()).collect();
        let all: Vec<Addresses> =
            free.chunks(3).map(|it| Addresses { http: it[0], rpc: it[1], serf: it[2] }).collect();
        let mut nomad = Nomad { servers: BTreeMap::new(), dir };
        // Nomad rejects a relative data directory.
        let dir = nomad.dir.path().canonicalize()?;
        for (id, own) in (1..).zip(&all) {
            let data = dir.join(format!("server-{id}"));
            let file = data.with_extension("json");
            fs::write(&file, config(id, *own, &all, &data).to_string())
                .with_context(|| format!("cannot write {}", file.display()))?;
            let argv = vec!["nomad".into(), "agent".into(), "-config".into(), OsString::from(file)];
            let member = Member::start(&argv, data.with_extension("log"))?;
            nomad.servers.insert(id, Server { member, http: own.http.to_string() });
        }
        for id in nomad.ids() {
            nomad.wait_until_caught_up(id).await?;
        }
        Ok(nomad)
    }

    /// Returns a client with its own connections, which starts with server `first`.
    pub fn client(&self, first: u64, timeout: Duration) -> NomadClient {
        let rest = self.servers.iter().filter(|(id, _)| **id != first);
        let all = self.servers.get_key_value(&first).into_iter().chain(rest);
        let servers = all.map(|(_, server)| HttpClient::new(&server.http, None)).collect();
        NomadClient { servers, at: AtomicUsize::new(0), timeout }
    }

    pub fn ids(&self) -> Vec<u64> {
        self.servers.keys().copied().collect()
    }

    pub fn member(&mut self, id: u64) -> anyhow::Result<&mut Member> {
        let server = self.servers.get_mut(&id);
        Ok(&mut server.with_context(|| format!("unknown Nomad server {id}"))?.member)
    }

    pub async fn leader(&self) -> anyhow::Result<u64> {
        let mut leader = None;
        try_wait_until_async("Nomad has a leader", START_DEADLINE, async || {
            leader = self.statuses().await.into_iter().find(|(_, it)| it.is_leader).map(|it| it.0);
            leader.is_some()
        })
        .await?;
        leader.context("Nomad has no leader")
    }

    /// Waits until a server has the leader's log, and all servers vote.
    pub async fn wait_until_caught_up(&self, id: u64) -> anyhow::Result<()> {
        let what = format!("Nomad server {id} catches up");
        let caught_up = try_wait_until_async(&what, START_DEADLINE, async || {
            let all = self.statuses().await;
            let (Some(own), Some(leader)) = (all.get(&id), all.values().find(|it| it.is_leader))
            else {
                return false;
            };
            own.knows_leader && leader.voters == SERVERS && own.applied + MAX_LAG >= leader.applied
        });
        caught_up.await.with_context(|| {
            let log = fs::read_to_string(self.dir.path().join(format!("server-{id}.log")));
            let log = log.unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            format!(
                "Nomad's log ends with:\n{}\n",
                lines[lines.len().saturating_sub(10)..].join("\n")
            )
        })
    }

    pub fn memory(&self) -> anyhow::Result<Vec<Memory>> {
        self.servers.values().map(|server| server.member.memory()).collect()
    }

    /// Returns the status of each server that answers.
    async fn statuses(&self) -> BTreeMap<u64, RaftStatus> {
        let mut all = BTreeMap::new();
        for (id, server) in &self.servers {
            let client = HttpClient::new(&server.http, None);
            if let Ok(Ok(body)) = timeout(STATUS_DEADLINE, client.get("/v1/agent/self")).await {
                all.extend(RaftStatus::parse(&body).map(|status| (*id, status)));
            }
        }
        all
    }
}

impl RaftStatus {
    /// Parses the response to `/v1/agent/self`, in which all statistics are strings.
    fn parse(body: &[u8]) -> Option<RaftStatus> {
        let agent: Value = serde_json::from_slice(body).ok()?;
        let raft = &agent["stats"]["raft"];
        Some(RaftStatus {
            is_leader: raft["state"] == "Leader",
            knows_leader: !agent["stats"]["nomad"]["leader_addr"].as_str()?.is_empty(),
            voters: raft["latest_configuration"].as_str()?.matches("Suffrage:Voter").count(),
            applied: raft["applied_index"].as_str()?.parse().ok()?,
        })
    }
}

fn config(id: u64, own: Addresses, all: &[Addresses], data: &Path) -> Value {
    let join: Vec<String> = all.iter().map(|it| it.serf.to_string()).collect();
    json!({
        "name": format!("server-{id}"),
        "data_dir": data,
        "log_level": "WARN",
        "bind_addr": "127.0.0.1",
        "ports": {"http": own.http.port(), "rpc": own.rpc.port(), "serf": own.serf.port()},
        "advertise": {"http": own.http, "rpc": own.rpc, "serf": own.serf},
        "server": {
            "enabled": true,
            "bootstrap_expect": SERVERS,
            "server_join": {"retry_join": join, "retry_interval": "1s"},
        },
        "client": {"enabled": false},
        "disable_update_check": true,
        "consul": {"auto_advertise": false, "server_auto_join": false, "client_auto_join": false},
        // A killed server stays a voter, like a DRIGS controller and an etcd member.
        "autopilot": {"cleanup_dead_servers": false},
        // All clients have the same address, and the default allows 100 connections from one address.
        "limits": {"http_max_conns_per_client": 0, "rpc_max_conns_per_client": 0},
    })
}

#[derive(Debug)]
pub struct NomadClient {
    servers: Vec<HttpClient>,
    at: AtomicUsize,
    /// Timeout of one request.
    timeout: Duration,
}

impl NomadClient {
    /// Registers a batch job that runs `true`, without retrying. The job is parameterized, so Nomad stores it and schedules
    /// nothing, as DRIGS does with a held job. That is Nomad's cheapest registration.
    pub async fn register(&self, name: &str, padding: &str) -> anyhow::Result<()> {
        let task = json!({
            "Name": "task",
            "Driver": "raw_exec",
            "Config": {"command": "true"},
            "Env": {"PADDING": padding},
        });
        let job = json!({"Job": {
            "ID": name,
            "Type": "batch",
            "ParameterizedJob": {},
            "TaskGroups": [{"Name": "group", "Tasks": [task]}],
        }});
        let server = &self.servers[self.at.load(Ordering::Relaxed) % self.servers.len()];
        let request = server.send(Method::PUT, "/v1/jobs", job.to_string().into());
        timeout(self.timeout, request).await.context("request timed out")??;
        Ok(())
    }

    /// Sends future requests to the next server.
    pub fn next_server(&self) {
        self.at.fetch_add(1, Ordering::Relaxed);
    }
}
