//! The CUDA version of a worker's driver, and what a package needs of a driver and a GPU.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::model::{ComputeCapability, ParseUnitError};

/// A CUDA version, such as 12.4. A driver runs programs that were built for its own version or an earlier one.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[serde(try_from = "String", into = "String")]
#[display("{major}.{minor}")]
pub struct CudaVersion {
    pub major: u32,
    pub minor: u32,
}

/// The GPU code of an installed package. The rules are those of <https://docs.nvidia.com/deploy/cuda-compatibility/>.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CudaCode {
    /// The package's name and version.
    pub package: String,
    /// The major version of CUDA. Every driver for that version or a later one runs the code.
    pub cuda: u32,
    /// Each binary runs on its own compute capability, and on later minor versions of it.
    pub binaries: BTreeSet<ComputeCapability>,
    /// The lowest target of its PTX, which the driver compiles for that capability and all later ones.
    pub ptx: Option<ComputeCapability>,
}

impl CudaCode {
    /// Whether it is small enough to be stored with a job, and can be shown.
    pub fn is_valid(&self) -> bool {
        self.package.len() <= 128
            && !self.package.contains(char::is_control)
            && self.binaries.len() <= 64
    }

    /// An unknown driver passes.
    pub fn runs_under(&self, driver: Option<CudaVersion>) -> bool {
        driver.is_none_or(|it| it.major >= self.cuda)
    }

    /// An unknown capability passes.
    pub fn runs_on(&self, gpu: Option<ComputeCapability>) -> bool {
        gpu.filter(|it| it.major > 0).is_none_or(|gpu| {
            self.binaries.iter().any(|it| it.major == gpu.major && *it <= gpu)
                || self.ptx.is_some_and(|it| it <= gpu)
        })
    }
}

impl fmt::Display for CudaCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let binaries = self.binaries.iter().filter(|it| self.ptx.is_none_or(|ptx| **it < ptx));
        let later = self.ptx.map(|it| format!("{it} and later"));
        let targets = Vec::from_iter(binaries.map(ToString::to_string).chain(later)).join(", ");
        write!(
            f,
            "{} is built for CUDA {} and compute capability {targets}",
            self.package, self.cuda
        )
    }
}

impl CudaVersion {
    /// The value of `--min-cuda none`.
    pub const NONE: CudaVersion = CudaVersion { major: 0, minor: 0 };
    /// The worker label that holds the driver's version.
    pub const LABEL: &str = "cuda-version";

    pub fn of_worker(labels: &BTreeMap<String, String>) -> Option<CudaVersion> {
        labels.get(Self::LABEL)?.parse().ok()
    }
}

impl FromStr for CudaVersion {
    type Err = ParseUnitError;

    fn from_str(text: &str) -> Result<Self, ParseUnitError> {
        let (major, minor) = text.split_once('.').unwrap_or((text, "0"));
        let numbers = major.parse().ok().zip(minor.parse().ok());
        numbers.map(|(major, minor)| CudaVersion { major, minor }).ok_or_else(|| ParseUnitError {
            text: text.to_owned(),
            expected: "a CUDA version (such as 12 or 12.4)",
        })
    }
}

string_conversions!(CudaVersion);
