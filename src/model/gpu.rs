use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::{Bytes, GpuUuid, ParseUnitError};

/// A GPU (or a MIG slice, which is handed out like one) as its worker found it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    pub uuid: GpuUuid,
    /// The place in the machine's PCI order. May change over a reboot; the UUID does not.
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
    /// Gets no new work until the reason is gone.
    Quarantined {
        reason: String,
    },
}

/// What is done with a GPU just now, as its driver says. It is told every second, and never replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuUsage {
    pub gpu: GpuUuid,
    /// VRAM in use, by whomever.
    pub used: Bytes,
    /// The part of it that no job accounts for: it belongs to processes which DRIGS did not start, or to nobody.
    pub foreign: Bytes,
    /// The part of `foreign` that a desktop session uses. It does not prevent giving the GPU out whole.
    pub desktop: Bytes,
    /// VRAM that the driver keeps for itself. It is part of the total, but not of `used`.
    pub reserved: Bytes,
    /// In percent of the time.
    pub utilization: Option<u32>,
    /// In °C.
    pub temperature: Option<u32>,
    /// In watts.
    pub power: Option<u32>,
    /// Older workers do not say.
    pub guard: Option<VramGuard>,
}

/// Whether jobs are held to their shares of a GPU's VRAM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VramGuard {
    Enforced,
    Unenforced { why: String },
}

/// What the chip can do, as `major.minor` (8.0 is an A100, 9.0 an H100).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
#[serde(try_from = "String", into = "String")]
pub struct ComputeCapability {
    pub major: u32,
    pub minor: u32,
}

impl Gpu {
    /// Returns the size under which a card is sold whose driver reports `total` VRAM.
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

    /// Returns how much of `total` VRAM may be in use, by anything, while the GPU still counts as idle.
    pub fn idle_allowance(total: Bytes) -> Bytes {
        Bytes(total.0 / 20)
    }

    pub fn is_healthy(&self) -> bool {
        self.health == GpuHealth::Healthy
    }
}

impl fmt::Display for ComputeCapability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

impl FromStr for ComputeCapability {
    type Err = ParseUnitError;

    fn from_str(text: &str) -> Result<Self, ParseUnitError> {
        let fault = || ParseUnitError {
            text: text.to_owned(),
            expected: "a compute capability (such as 8.0)",
        };
        let (major, minor) = text.split_once('.').unwrap_or((text, "0"));
        Ok(ComputeCapability {
            major: major.parse().map_err(|_| fault())?,
            minor: minor.parse().map_err(|_| fault())?,
        })
    }
}

impl TryFrom<String> for ComputeCapability {
    type Error = ParseUnitError;

    fn try_from(text: String) -> Result<Self, ParseUnitError> {
        text.parse()
    }
}

impl From<ComputeCapability> for String {
    fn from(capability: ComputeCapability) -> String {
        capability.to_string()
    }
}
