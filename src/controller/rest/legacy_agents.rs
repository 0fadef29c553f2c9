//! Legacy agents of DRIGS 0.1, which register and send heartbeats over HTTP. They cannot run jobs reliably, so they are only
//! listed, with the reason why they get no jobs.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{
    Problem,
    number::integer,
    responses::{Worker, now, timestamp},
};
use drigs_client::api::ErrorKind;
use drigs_core::model::Timestamp;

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
    #[serde(default, deserialize_with = "integer")]
    #[schema(value_type = u64, maximum = 4_294_967_295_u64)]
    total_cpus: u32,
    #[serde(default, deserialize_with = "integer")]
    #[schema(maximum = 9_000_000_000_000_000_u64)]
    total_memory_bytes: u64,
}

#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Noted)]
pub(super) struct AgentAck {
    status: &'static str,
    worker_id: String,
}

/// A legacy agent is dropped after this long without a heartbeat.
const HEARTBEAT_TTL: Duration = Duration::from_secs(60);
const MAX_AGENTS: usize = 256;
const MAX_NAME_LEN: usize = 100;
const REASON: &str =
    "DRIGS 0.1 agents cannot run jobs; start `drigs-worker --join` on this machine";

impl LegacyAgents {
    fn live(&self) -> MutexGuard<'_, BTreeMap<String, LegacyAgent>> {
        let mut agents = self.0.lock();
        agents.retain(|_, agent| agent.last_seen.elapsed() < HEARTBEAT_TTL);
        agents
    }

    pub(super) fn register(&self, info: Registration) -> Result<AgentAck, Problem> {
        let invalid = |detail: String| Err(Problem::invalid(detail));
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
        Ok(AgentAck { status: "registered", worker_id: id })
    }

    pub(super) fn heartbeat(&self, worker_id: String) -> Result<AgentAck, Problem> {
        let known = self.live().get(&worker_id).map(|agent| agent.info.clone());
        let info = known.unwrap_or_else(|| Registration { worker_id, ..Registration::default() });
        Ok(AgentAck { status: "acknowledged", ..self.register(info)? })
    }

    pub(super) fn deregister(&self, worker_id: String) -> AgentAck {
        self.live().remove(&worker_id);
        AgentAck { status: "deregistered", worker_id }
    }

    pub(super) fn workers(&self) -> Vec<Worker> {
        let agents = self.live();
        agents.values().map(LegacyAgent::to_worker).collect()
    }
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
            condition: String::from("REST_ONLY"),
            reason: Some(REASON.to_owned()),
            version: String::from("0.1"),
            total_cpus: u64::from(self.info.total_cpus).max(1),
            total_memory_bytes: self.info.total_memory_bytes,
            ephemeral: true,
            registered_at: timestamp(self.registered),
            last_heartbeat: timestamp(Timestamp(now().0.saturating_sub(age_ms))),
            ..Worker::default()
        }
    }
}
