//! The ways in which a healthy driver is slow. The mock and the worker's simulation both draw their delays from here.

use std::{ops::RangeInclusive, time::Duration};

use serde::Deserialize;

/// Each field is the shortest and the longest delay in milliseconds.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Delays {
    pub seed: u64,
    /// To start the driver while no process has it open (NVIDIA's "Driver Persistence" guide, Azure/AgentBaker#2829,
    /// NVIDIA/nvidia-docker#723).
    pub start_ms: [u64; 2],
    /// To create a context. They are created in turn (rapidsai/dask-cuda#198, dmlc/xgboost#2938), and readings wait meanwhile
    /// (NVIDIA/libcudacxx#222).
    pub context_ms: [u64; 2],
    /// To free the VRAM of a process that has ended (instructlab/instructlab#1986, ollama/ollama#7654).
    pub free_ms: [u64; 2],
    /// To read a card (NordicHPC/sonar#92).
    pub reading_ms: [u64; 2],
}

impl Delays {
    /// Returns a time within `bounds`, which depends only on the seed and on `key`.
    pub fn draw(&self, bounds: [u64; 2], key: u64) -> Duration {
        Duration::from_millis(self.number(bounds[0]..=bounds[1], key))
    }

    /// This is the finalizer of SplitMix64.
    pub fn number(&self, range: RangeInclusive<u64>, key: u64) -> u64 {
        let mut bits = self.seed.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(key);
        for (shift, factor) in [(30, 0xBF58_476D_1CE4_E5B9), (27, 0x94D0_49BB_1331_11EB), (31, 1)] {
            bits = (bits ^ (bits >> shift)).wrapping_mul(factor);
        }
        range.start() + bits % (range.end() - range.start() + 1)
    }
}
