//! The result of polling the GPUs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::delay::Delay;
use crate::system::{clock::BootTime, process::Process};
use drigs_core::model::{
    Bytes, CudaVersion, Gpu, GpuGrant, GpuUsage, GpuUuid, Millis, topology::Topology,
};

/// The inventory, health and usage of the worker's GPUs at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GpuSnapshot {
    pub gpus: Vec<Gpu>,
    /// The links between the GPUs, in the order of `gpus`.
    pub topology: Option<Topology>,
    /// The newest CUDA version that the driver supports.
    pub cuda: Option<CudaVersion>,
    /// The UUID of the physical card of each GPU or MIG slice, including slices that were removed.
    pub cards: BTreeMap<GpuUuid, String>,
    /// The minor number of each GPU's `/dev/nvidiaN`, if that device node exists.
    pub minors: BTreeMap<GpuUuid, u8>,
    /// Whether [`Gpu::index`] is known to match CUDA's device numbering. This requires that every card could be read, and that
    /// none is in MIG mode.
    pub order_is_certain: bool,
    /// The GPUs whose driver is late. Their `health` has only what the driver has reported.
    pub delays: BTreeMap<GpuUuid, Delay>,
    /// The latest usage of each GPU that has neither a delay nor an error.
    pub usage: Vec<GpuUsage>,
    /// The VRAM use and the processes of the same GPUs.
    pub readings: Vec<Reading>,
    /// A driver or card error that may have left GPUs out of this snapshot.
    pub trouble: Option<String>,
    /// Start time of the poll that produced this snapshot.
    pub looked_at: BootTime,
    pub modes: BTreeMap<GpuUuid, Modes>,
    /// A number that changes when the driver's libraries are replaced.
    pub driver_files: u64,
    /// Whether the worker has closed the driver for [maintenance](Gpu::MAINTENANCE).
    pub is_closed: bool,
}

/// The states of a card that decide whether CUDA can start on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Modes {
    pub compute: Option<ComputeMode>,
    /// Whether the card belongs to an NVLink fabric, but is not registered with it.
    pub lacks_fabric: bool,
}

/// How many processes may have a context on a card: any number, one or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ComputeMode {
    Shared,
    Exclusive,
    Prohibited,
}

impl GpuSnapshot {
    /// Returns the minor device numbers of `gpus`, or `None` if device nodes do not control access to them (WSL, simulation).
    pub fn minors_of(&self, gpus: &[String]) -> Option<Vec<u8>> {
        if self.minors.is_empty() {
            return None;
        }
        gpus.iter().map(|gpu| self.minors.get(&GpuUuid::from(gpu.as_str())).copied()).collect()
    }

    /// Returns the utilization in percent of each of a job's GPUs (`grants`), or `None` if any of them has unknown utilization.
    pub(crate) fn utilization_of(&self, grants: &[GpuGrant]) -> Option<Vec<u32>> {
        let percent = |grant: &GpuGrant| {
            Some(self.usage.iter().find(|usage| usage.gpu == grant.gpu)?.utilization?.min(100))
        };
        grants.iter().map(percent).collect()
    }

    pub(crate) fn reading(&self, gpu: &GpuUuid) -> Option<&Reading> {
        self.readings.iter().find(|it| it.gpu == *gpu)
    }

    /// Whether the GPU has disappeared because its card's MIG layout changed.
    pub(crate) fn is_removed(&self, uuid: &GpuUuid) -> bool {
        self.cards.contains_key(uuid) && self.gpus.iter().all(|gpu| gpu.uuid != *uuid)
    }
}

/// One measurement of a GPU's VRAM usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    pub gpu: GpuUuid,
    /// When the driver was asked. A slow card's reading is in several snapshots.
    pub read_at: BootTime,
    pub total: Bytes,
    pub used: Bytes,
    pub free: Bytes,
    pub users: Vec<User>,
    /// VRAM used by a desktop session; see [`GpuUsage::desktop`](drigs_core::model::GpuUsage::desktop).
    pub desktop: Bytes,
    /// Used VRAM with no known owner: it belongs neither to a running job nor to a listed process outside DRIGS.
    pub unclaimed: Bytes,
    /// The reason why this GPU's per-process VRAM usage is unreliable, or `None` if it is reliable.
    pub blind: Option<&'static str>,
}

impl Reading {
    /// Whether this reading counts as the next of a series with one for each second. A job's end causes additional ones.
    pub(crate) fn follows(&self, last: Option<BootTime>) -> bool {
        last.is_none_or(|it| self.read_at.since(it) >= Millis(900))
    }

    /// Returns the total VRAM used by the processes for which `select` returns `true`.
    pub(crate) fn used_by(&self, select: impl Fn(&User) -> bool) -> Bytes {
        let users = self.users.iter().filter(|user| select(user));
        Bytes(users.filter_map(|user| user.memory).map(|memory| memory.0).sum())
    }
}

/// A process that uses VRAM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub owner: Owner,
    /// Whether the process has a pending SIGKILL.
    pub is_dying: bool,
    pub memory: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    Unknown,
    /// The process no longer exists.
    Nobody,
    /// The process was not started by DRIGS.
    Stranger,
    Job(Trace),
}

/// Identifies the attempt that a GPU process belongs to: by a unique value that DRIGS put in the job's environment, or by the
/// process's ancestors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trace {
    Nonce(String),
    /// Identifies a GPU process's attempt by the shim among its ancestors. Used if the program has overwritten the environment
    /// variable that normally identifies the attempt.
    Shim(Process),
}
