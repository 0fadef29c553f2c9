//! Finds which attempt, if any, a process that uses VRAM belongs to.

use std::fs;

use crate::system::env;
use crate::system::gpu::snapshot::{Owner, Trace};
use crate::system::process::Stat;

/// Uses `/proc` to find which job a GPU process belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Owners {
    /// Whether the pids that the GPU driver reports can be looked up in `/proc`. They are host pids, so this fails in a container
    /// with its own pid namespace.
    pub knows_pids: bool,
}

/// The host's initial pid namespace (`PROC_PID_INIT_INO`).
const HOST_NAMESPACE: &str = "pid:[4026531836]";
const MAX_ANCESTORS: usize = 64;

impl Owners {
    /// Creates the lookup from GPU processes to jobs. Set `local` if the driver reports pids in this process's PID namespace, as
    /// the mock driver does. The real driver reports pids in the host's namespace.
    pub fn new(local: bool) -> Self {
        let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
        Owners { knows_pids: local || namespace.as_os_str() == HOST_NAMESPACE }
    }

    pub fn lookup(self, pid: u32) -> Owner {
        if !self.knows_pids {
            return Owner::Unknown;
        }
        match Stat::read(pid.cast_signed()).filter(|stat| !stat.zombie) {
            Some(stat) => trace(stat).map_or(Owner::Stranger, Owner::Job),
            None => Owner::Nobody,
        }
    }
}

/// Finds a clue to which attempt a process belongs to. The first choice is the attempt's random marker, which its processes inherit
/// in an environment variable. The fallback is the attempt's supervisor process (shim), if that is an ancestor.
fn trace(stat: Stat) -> Option<Trace> {
    let environment = fs::read(stat.process.proc_dir().join("environ")).unwrap_or_default();
    let marker = format!("{}=", env::NONCE);
    let nonce = environment
        .split(|byte| *byte == 0)
        .find_map(|entry| entry.strip_prefix(marker.as_bytes()))
        .map(|nonce| Trace::Nonce(String::from_utf8_lossy(nonce).into_owned()));
    nonce.or_else(|| {
        std::iter::successors(Some(stat), |stat| Stat::read(stat.parent))
            .take(MAX_ANCESTORS)
            .find(|stat| stat.process.is_shim())
            .map(|stat| Trace::Shim(stat.process))
    })
}
