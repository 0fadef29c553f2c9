use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{
    Backend, Bytes, Capabilities, Connection, Epoch, Gpu, GpuUuid, JobSpec, LostAfter, MilliCpus,
    Millis, Renewers, Slice, Tenancy, Timestamp, WorkerName, is_default, topology::Topology,
};

/// A registered worker in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The worker's identity, generated at its first start and stored in its data directory.
    pub uuid: Uuid,
    pub name: WorkerName,
    pub epoch: Epoch,
    pub address: String,
    pub version: String,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: Vec<Gpu>,
    pub labels: BTreeMap<String, String>,
    /// The ways in which the worker can run a job, such as natively or in Docker.
    pub backends: BTreeSet<Backend>,
    /// Whether the worker can disappear at any time, like a notebook or a spot instance.
    pub ephemeral: bool,
    pub mode: Mode,
    pub link: Link,
    pub registered_at: Timestamp,
    /// The worker's GPU interconnect topology, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology: Option<Topology>,
    /// The time at which the worker has announced that it will shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaves_at: Option<Timestamp>,
    /// Whether the worker still has to confirm which tasks it is running, after the cluster was recovered or restored from a
    /// backup. Until it does, the cluster state may not match what runs there, and the worker is called *unreconciled*.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub estranged: bool,
    /// The worker's lease: how long it may go without a heartbeat before it counts as unreachable.
    ///
    /// A leader with a shorter timeout does not lower this value while the worker runs tasks, because those may still rely on the
    /// longer one. Zero if the cluster's [feature level](crate::level) is below 3.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lease: Millis,
    /// The optional features that the worker's version supports. Empty until the cluster's [feature level](crate::level) reaches 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub capabilities: Capabilities,
    /// The controllers that can renew the worker's [run lease](crate::model::RunLease). Empty unless the cluster uses fast
    /// failover.
    #[serde(default, skip_serializing_if = "is_default")]
    pub renewers: Renewers,
    #[serde(default, skip_serializing_if = "is_default")]
    pub connection: Connection,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenancy: Tenancy,
}

/// The resource isolation that a worker reports for its jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolation {
    /// Whether memory limits are enforced.
    pub memory: bool,
    /// Whether each job is guaranteed its requested CPU share.
    pub cpus: bool,
    /// The mechanism that tracks a job's processes.
    pub how: String,
}

/// A worker's description of its machine. It is not replicated, and its times are on the machine's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostStatus {
    /// The output of `uname -m`.
    pub arch: String,
    /// The output of `uname -srv`.
    pub os: String,
    pub booted_at: Timestamp,
    /// When the worker's agent started.
    pub started_at: Timestamp,
    /// When the agent last had an attempt, or else when it started.
    pub busy_at: Timestamp,
    /// The load average over five minutes, times 100.
    pub load_percent: u32,
}

/// A worker's scheduling mode, as set by an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    Active,
    /// Running tasks continue, but the worker gets no new tasks.
    Draining {
        reason: String,
        since: Timestamp,
    },
}

/// The state of a worker's connection to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Link {
    Connected,
    /// The worker is unreachable: its lease expired. Its attempts may still be running, so this state alone does not end them.
    Silent {
        since: Timestamp,
    },
}

impl Worker {
    /// Returns the capabilities that the scheduler compares with a job's. A personal worker has no other users to keep from a port.
    pub fn offered(&self) -> Capabilities {
        match self.capabilities.contains(Capabilities::OPEN_PORTS) && self.tenancy.owner().is_none()
        {
            true => self.capabilities,
            false => self.capabilities | Capabilities::PRIVATE_PORTS,
        }
    }

    /// Default time for which a task keeps running without a controller, unless its worker is ephemeral (a spot instance, for
    /// example). Covers a one-hour controller outage plus 15 minutes to reconnect.
    pub const STANDING_LOST_AFTER: LostAfter = LostAfter::After(Millis::from_secs(75 * 60));
    pub const EPHEMERAL_LOST_AFTER: LostAfter = LostAfter::After(Millis::from_secs(120));

    /// Whether the worker accepts new tasks.
    pub fn is_ready(&self) -> bool {
        self.mode == Mode::Active && self.link == Link::Connected
    }

    pub fn is_connected(&self) -> bool {
        self.link == Link::Connected
    }

    /// Returns the time since which a connected worker has not been marked unreachable. Below feature level 13, it is the time of
    /// the last registration, which every change of leader repeats.
    pub fn connected_since(&self) -> Timestamp {
        if self.connection.number == 0 { self.registered_at } else { self.connection.since }
    }

    /// Whether the worker's only GPU takes its VRAM from [`Self::memory`].
    pub(crate) fn has_unified_memory(&self) -> bool {
        matches!(&self.gpus[..], [gpu] if Gpu::is_unified_model(&gpu.model))
    }

    pub fn gpu(&self, uuid: &GpuUuid) -> Option<&Gpu> {
        self.gpus.iter().find(|gpu| gpu.uuid == *uuid)
    }

    /// Estimates whether this worker, if idle, could take over a task from a failed worker. It can if it has the labels that the
    /// job requires, and at least the CPUs, memory and GPUs that the task holds on the failed worker (`slice`).
    ///
    /// Only feature levels 10 to 12 use this estimate, and their logs must replay unchanged. Later levels use the scheduler's
    /// answer in [`Placement::pinned`](crate::model::Placement::pinned).
    pub fn could_run(&self, spec: &JobSpec, slice: &Slice) -> bool {
        let has_label = |(key, value): (&String, &String)| match self.labels.get(key) {
            Some(own) => own == value,
            None => key == "taint" || (key == "worker" && self.name.as_str() == value),
        };
        let is_tolerated = !self.labels.contains_key("taint") || spec.labels.contains_key("taint");
        let gpus = self.gpus.iter().filter(|gpu| spec.request.gpus.suits(gpu));
        is_tolerated
            && spec.labels.iter().all(has_label)
            && (self.cpus >= slice.cpus && self.memory >= slice.memory)
            && gpus.count() >= slice.gpus.len()
    }

    /// Returns how long a task on this worker keeps running without a controller, if its job does not set `lost_after`.
    pub fn default_lost_after(&self) -> LostAfter {
        if self.ephemeral { Self::EPHEMERAL_LOST_AFTER } else { Self::STANDING_LOST_AFTER }
    }
}
