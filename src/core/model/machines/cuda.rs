//! The CUDA version of a worker's driver.

use std::{collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::ParseUnitError;

/// A CUDA version, such as 12.4. A driver runs programs that were built for its own version or an earlier one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct CudaVersion {
    pub major: u32,
    pub minor: u32,
}

impl CudaVersion {
    /// The worker label that holds the driver's version.
    pub const LABEL: &str = "cuda-version";

    pub fn of_worker(labels: &BTreeMap<String, String>) -> Option<CudaVersion> {
        labels.get(Self::LABEL)?.parse().ok()
    }
}

impl fmt::Display for CudaVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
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
