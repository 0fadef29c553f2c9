//! Legacy agents of DRIGS 0.1, which register and send heartbeats over HTTP. They cannot run jobs reliably, so they are only
//! listed, with the reason why they get no jobs.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use axum::{
    Json,
    extract::{Path, State, rejection::JsonRejection},
    http::StatusCode,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{
    Problem, Site,
    extract::{Caller, whole},
    responses::{Worker, timestamp},
};
use crate::model::{Role, Timestamp};
use crate::rpc::api::ErrorKind;

/// The legacy agents that recently contacted this controller.
#[derive(Clone, Debug, Default)]
pub struct LegacyAgents(Arc<Mutex<BTreeMap<String, LegacyAgent>>>);

#[derive(Clone, Debug)]
struct LegacyAgent {
    info: Registration,
    registered: Timestamp,
    last_seen: Instant,
}

/// Machine details sent by a DRIGS 0.1 agent. Its devices are ignored, because it gets no jobs.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
pub(super) struct Registration {
    #[schema(min_length = 1, max_length = 100, pattern = "^[ -~]+$")]
    worker_id: String,
    #[serde(default)]
    #[schema(max_length = 100, pattern = "^[ -~]*$")]
    hostname: String,
    #[serde(default)]
    #[schema(max_length = 100, pattern = "^[ -~]*$")]
    ip_address: String,
    #[serde(default, deserialize_with = "whole")]
    #[schema(value_type = u64, maximum = 4_294_967_295_u64)]
    total_cpus: u32,
    #[serde(default, deserialize_with = "whole")]
    #[schema(maximum = 9_000_000_000_000_000_u64)]
    total_memory_bytes: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Noted {
    status: &'static str,
    worker_id: String,
}

/// A legacy agent is dropped after this long without a heartbeat.
const HEARTBEAT_TTL: Duration = Duration::from_secs(60);
const MAX_AGENTS: usize = 256;
const MAX_NAME_LEN: usize = 100;
const ACTION: &str = "register legacy agents";
const REASON: &str =
    "DRIGS 0.1 agents cannot run jobs; start `drigs-worker --join` on this machine";

impl LegacyAgents {
    fn live(&self) -> MutexGuard<'_, BTreeMap<String, LegacyAgent>> {
        let mut agents = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        agents.retain(|_, agent| agent.last_seen.elapsed() < HEARTBEAT_TTL);
        agents
    }

    fn register(&self, info: Registration) -> Result<Noted, Problem> {
        let invalid = |detail: String| Err(Problem::new(ErrorKind::Invalid, detail));
        let id = info.worker_id.clone();
        let is_name = |text: &&String| {
            text.len() <= MAX_NAME_LEN && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        };
        if id.is_empty() || ![&id, &info.hostname, &info.ip_address].iter().all(is_name) {
            return invalid(format!(
                "worker_id, hostname and ip_address must be 1 to {MAX_NAME_LEN} ASCII characters"
            ));
        }
        let mut agents = self.live();
        if agents.len() >= MAX_AGENTS && !agents.contains_key(&id) {
            let detail = format!("too many legacy agents; the limit is {MAX_AGENTS}");
            return Err(Problem::new(ErrorKind::Overloaded, detail));
        }
        let registered = agents.get(&id).map_or_else(now, |agent| agent.registered);
        agents.insert(id.clone(), LegacyAgent { info, registered, last_seen: Instant::now() });
        Ok(Noted { status: "registered", worker_id: id })
    }

    pub(super) fn workers(&self) -> Vec<Worker> {
        let agents = self.live();
        agents.values().map(LegacyAgent::to_worker).collect()
    }
}

fn now() -> Timestamp {
    Timestamp(u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or_default())
}

impl LegacyAgent {
    fn to_worker(&self) -> Worker {
        let age_ms = u64::try_from(self.last_seen.elapsed().as_millis()).unwrap_or_default();
        Worker {
            worker_id: self.info.worker_id.clone(),
            name: self.info.worker_id.clone(),
            hostname: self.info.hostname.clone(),
            ip_address: self.info.ip_address.clone(),
            status: String::from("UNAVAILABLE"),
            state: String::from("REST_ONLY"),
            reason: Some(REASON.to_owned()),
            version: String::from("0.1"),
            total_cpus: u64::from(self.info.total_cpus).max(1),
            cpus_used: 0.0,
            total_memory_bytes: self.info.total_memory_bytes,
            memory_used: 0,
            gpus: 0,
            gpus_used: 0,
            running: 0,
            labels: BTreeMap::new(),
            ephemeral: true,
            registered_at: timestamp(self.registered),
            last_heartbeat: timestamp(Timestamp(now().0.saturating_sub(age_ms))),
            devices: Vec::new(),
        }
    }
}

/// Register a DRIGS 0.1 agent. It is listed as a worker but gets no jobs.
#[utoipa::path(post, path = "/v1/workers/register", tag = "original agents", request_body = Registration,
    responses((status = 201, body = Noted), Problem))]
pub(super) async fn register(
    State(site): State<Site>,
    Caller(api): Caller,
    body: Result<Json<Registration>, JsonRejection>,
) -> Result<(StatusCode, Json<Noted>), Problem> {
    api.allows(Role::User, ACTION)?;
    let Json(info) = body?;
    Ok((StatusCode::CREATED, Json(site.legacy_agents.register(info)?)))
}

/// Record a heartbeat of a DRIGS 0.1 agent. An unknown agent is registered with only its ID.
#[utoipa::path(post, path = "/v1/workers/{worker}/heartbeat", tag = "original agents",
    params(
        ("worker" = String, Path, description = "The agent's `worker_id`", max_length = 100, pattern = "^[ -~]+$"),
        ("status" = Option<String>, Query, description = "The agent's own status; ignored"),
    ),
    responses((status = 200, body = Noted), Problem))]
pub(super) async fn heartbeat(
    State(site): State<Site>,
    Caller(api): Caller,
    Path(worker_id): Path<String>,
) -> Result<Json<Noted>, Problem> {
    api.allows(Role::User, ACTION)?;
    let known = site.legacy_agents.live().get(&worker_id).map(|agent| agent.info.clone());
    let info = known.unwrap_or_else(|| Registration { worker_id, ..Registration::default() });
    let ack = site.legacy_agents.register(info)?;
    Ok(Json(Noted { status: "acknowledged", ..ack }))
}

/// Deregister a DRIGS 0.1 agent.
#[utoipa::path(post, path = "/v1/workers/{worker}/deregister", tag = "original agents",
    params(("worker" = String, Path, description = "The agent's `worker_id`")),
    responses((status = 200, body = Noted), Problem))]
pub(super) async fn deregister(
    State(site): State<Site>,
    Caller(api): Caller,
    Path(worker_id): Path<String>,
) -> Result<Json<Noted>, Problem> {
    api.allows(Role::User, ACTION)?;
    site.legacy_agents.live().remove(&worker_id);
    Ok(Json(Noted { status: "deregistered", worker_id }))
}
