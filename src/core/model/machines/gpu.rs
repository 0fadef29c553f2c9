use std::{collections::BTreeMap, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::{Bytes, GpuUuid, ParseUnitError, Timestamp};

/// A GPU as reported by its worker. A MIG instance counts as a separate GPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    pub uuid: GpuUuid,
    /// The GPU's position in PCI order. Unlike the UUID, the index can change after a reboot.
    pub index: u32,
    pub model: String,
    /// Total VRAM.
    pub memory: Bytes,
    pub compute_capability: Option<ComputeCapability>,
    pub health: GpuHealth,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuHealth {
    Healthy,
    /// The GPU is quarantined because of a fault. It gets no new jobs until the fault is cleared.
    Quarantined {
        reason: String,
    },
}

/// The cluster's settings for GPUs, which the workers apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuRules {
    /// The [withheld](Gpu::withhold) GPUs by UUID, each with the admin's reason.
    pub withheld: BTreeMap<String, String>,
    /// Whether the workers' test that CUDA starts is turned off.
    pub skips_cuda_check: bool,
}

/// Live GPU telemetry from the driver. Reported every second and never replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuUsage {
    pub gpu: GpuUuid,
    /// VRAM used by all processes.
    pub used: Bytes,
    /// VRAM used by processes that belong to no DRIGS job. It is part of the GPU's total used VRAM.
    pub foreign: Bytes,
    /// VRAM used by the machine's graphical desktop. Unlike other use from outside DRIGS, it does not prevent a job from getting
    /// the GPU exclusively.
    pub desktop: Bytes,
    /// VRAM that the driver keeps for itself. It counts towards the GPU's total VRAM, but not as used by processes.
    pub reserved: Bytes,
    /// GPU utilization in percent.
    pub utilization: Option<u32>,
    /// GPU temperature in °C.
    pub temperature: Option<u32>,
    /// Power draw in watts.
    pub power: Option<u32>,
    /// Whether VRAM limits are enforced. Older workers do not report this.
    pub guard: Option<VramGuard>,
    /// The programs outside DRIGS that use the most VRAM, largest first.
    pub foreign_programs: Vec<ForeignProgram>,
}

/// One account's processes of one program that use a GPU outside DRIGS. Any user of the machine can choose the program's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignProgram {
    pub account: String,
    pub program: String,
    /// On the machine's clock.
    pub since: Timestamp,
}

impl ForeignProgram {
    /// The maximum number for one GPU.
    pub const MAX_LISTED: usize = 3;

    /// Shortens the names, and replaces the characters that could control a terminal or reorder a line.
    pub fn printable(self) -> Self {
        let is_plain = |it: char| it.is_alphanumeric() || it.is_ascii_graphic() || it == ' ';
        let clean = |name: &str| {
            name.chars().take(64).map(|it| if is_plain(it) { it } else { '?' }).collect()
        };
        ForeignProgram { account: clean(&self.account), program: clean(&self.program), ..self }
    }

    /// Lists programs, as in `ann's python3 since 09:30:00`.
    pub fn describe(all: &[Self], time: &dyn Fn(Timestamp) -> String) -> String {
        let one = |it: &Self| format!("{}'s {} since {}", it.account, it.program, time(it.since));
        Vec::from_iter(all.iter().map(one)).join(", ")
    }
}

/// Whether the worker enforces the VRAM limits of jobs that share a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VramGuard {
    Enforced,
    Unenforced { why: String },
}

/// A CUDA compute capability, such as 8.0 (A100) or 9.0 (H100).
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    Hash,
    derive_more::Display,
)]
#[serde(try_from = "String", into = "String")]
#[display("{major}.{minor}")]
pub struct ComputeCapability {
    pub major: u32,
    pub minor: u32,
}

impl GpuRules {
    pub fn apply_to(&self, gpus: &mut [Gpu]) {
        for gpu in gpus {
            if let Some(reason) = self.withheld.get(gpu.uuid.as_str()) {
                gpu.withhold(reason);
            }
        }
    }
}

impl Gpu {
    /// The start of the reason of a [withheld](Self::withhold) GPU.
    pub const WITHHELD: &str = "withheld: ";
    /// The start of the reason of a GPU that [waits](Self::wait) for its driver.
    pub const WAITING: &str = "waiting: ";
    /// A worker that is drained for this reason closes the driver when its GPU jobs have ended, and withholds its GPUs for it.
    pub const MAINTENANCE: &str = "GPU maintenance (drigs worker maintain)";

    /// Keeps new jobs off the GPU, although it has no fault. It is stored as a quarantine, which every version respects.
    pub fn withhold(&mut self, reason: &str) {
        self.health = GpuHealth::Quarantined { reason: format!("{}{reason}", Self::WITHHELD) };
    }

    /// Returns why the GPU is [withheld](Self::withhold), if it is.
    pub fn withheld_for(&self) -> Option<&str> {
        match &self.health {
            GpuHealth::Healthy => None,
            GpuHealth::Quarantined { reason } => reason.strip_prefix(Self::WITHHELD),
        }
    }

    /// Keeps new jobs off the GPU while its driver is busy. That is no fault, but is stored as a quarantine too.
    pub fn wait(&mut self, reason: &str) {
        self.health = GpuHealth::Quarantined { reason: format!("{}{reason}", Self::WAITING) };
    }

    pub fn is_waiting(&self) -> bool {
        matches!(&self.health, GpuHealth::Quarantined { reason } if reason.starts_with(Self::WAITING))
    }

    /// Whether the GPU is quarantined, and neither withheld nor waiting.
    pub fn has_fault(&self) -> bool {
        !self.is_healthy() && !self.is_waiting() && self.withheld_for().is_none()
    }

    pub(crate) fn is_mig_slice(&self) -> bool {
        self.uuid.as_str().starts_with("MIG-")
    }

    /// Rounds the VRAM size that the driver reports (`total`) up to the size on the GPU's data sheet.
    ///
    /// Most cards report slightly less than a whole number of GiB (an 80 GB H100: 81559 MiB). ECC on GDDR memory takes another
    /// sixteenth (a 16 GB T4: 15360 MiB).
    pub fn advertised_size(total: Bytes) -> Bytes {
        const GIB: u64 = 1 << 30;
        const COMMON_SIZES: [u64; 8] = [16, 20, 24, 32, 48, 64, 96, 128];
        let is_before_ecc = |size: &u64| (size / 100 * 92..=size / 100 * 94).contains(&total.0);
        let before_ecc = COMMON_SIZES.iter().map(|gib| gib * GIB).find(is_before_ecc);
        Bytes(before_ecc.unwrap_or_else(|| total.0.div_ceil(GIB).saturating_mul(GIB)))
    }

    /// Returns how much VRAM may be in use while a GPU still counts as idle: 5% of the GPU's total.
    pub fn idle_allowance(total: Bytes) -> Bytes {
        Bytes(total.0 / 20)
    }

    /// Whether GPUs of this model have no VRAM of their own, and use the machine's memory (unified memory).
    pub fn is_unified_model(model: &str) -> bool {
        const UNIFIED: [&str; 6] = ["GB10", "Jetson", "Orin", "Thor", "Xavier", "Tegra"];
        model.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| UNIFIED.contains(&word))
    }

    pub fn is_healthy(&self) -> bool {
        self.health == GpuHealth::Healthy
    }
}

impl FromStr for ComputeCapability {
    type Err = ParseUnitError;

    fn from_str(text: &str) -> Result<Self, ParseUnitError> {
        let error = || ParseUnitError {
            text: text.to_owned(),
            expected: "a compute capability (such as 8.0)",
        };
        let (major, minor) = text.split_once('.').unwrap_or((text, "0"));
        Ok(ComputeCapability {
            major: major.parse().map_err(|_| error())?,
            minor: minor.parse().map_err(|_| error())?,
        })
    }
}

string_conversions!(ComputeCapability);
