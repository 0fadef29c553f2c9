//! Finds which attempt, if any, a process that uses VRAM belongs to.

use std::{collections::BTreeMap, fs, io::ErrorKind};

use rustix::process::Signal;

use crate::system::env;
use crate::system::gpu::snapshot::{Owner, Trace};
use crate::system::process::{Process, Stat};

/// The owner of each pid, and whether that process has a pending SIGKILL.
pub type Identities = BTreeMap<u32, (Owner, bool)>;

/// Uses `/proc` to find which job a GPU process belongs to.
#[derive(Clone, Debug)]
pub struct Owners {
    /// Whether the pids that the GPU driver reports can be looked up in `/proc`. They are host pids, so this fails in a container
    /// with its own pid namespace.
    pub knows_pids: bool,
    /// The markers of the last lookup. A process's environment cannot be read while the driver holds it up, nor while it exits.
    nonces: BTreeMap<Process, String>,
}

/// The host's initial pid namespace (`PROC_PID_INIT_INO`).
const HOST_NAMESPACE: &str = "pid:[4026531836]";
const MAX_ANCESTORS: usize = 64;

impl Owners {
    /// Creates the lookup from GPU processes to jobs. Set `local` if the driver reports pids in this process's PID namespace, as
    /// the mock driver does. The real driver reports pids in the host's namespace.
    pub fn new(local: bool) -> Self {
        let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
        let knows_pids = local || namespace.as_os_str() == HOST_NAMESPACE;
        Owners { knows_pids, nonces: BTreeMap::new() }
    }

    /// Blocks for a moment for each process that the driver holds up.
    pub fn identify(&mut self, pids: &[u32]) -> Identities {
        let mut before = std::mem::take(&mut self.nonces);
        let mut identities = Identities::new();
        for &pid in pids {
            let identity = match Stat::read(pid.cast_signed()).filter(|stat| !stat.zombie) {
                _ if !self.knows_pids => (Owner::Unknown, false),
                None => (Owner::Nobody, false),
                Some(stat) => {
                    let known = before.remove(&stat.process).map(Trace::Nonce).map(Owner::Job);
                    let owner = known.unwrap_or_else(|| find(stat));
                    if let Owner::Job(Trace::Nonce(nonce)) = &owner {
                        self.nonces.insert(stat.process, nonce.clone());
                    }
                    (owner, stat.process.has_pending(Signal::KILL))
                }
            };
            identities.entry(pid).or_insert(identity);
        }
        identities
    }
}

/// Finds a clue to which attempt a process belongs to. The first choice is the attempt's random marker, which its processes inherit
/// in an environment variable. The fallback is the attempt's supervisor process (shim), if that is an ancestor.
fn find(stat: Stat) -> Owner {
    let without_trace = match stat.process.environment() {
        Ok(environment) => match environment.get(env::NONCE) {
            Some(nonce) => return Owner::Job(Trace::Nonce(nonce.to_owned())),
            None => Owner::Stranger,
        },
        Err(error) if error.kind() == ErrorKind::WouldBlock => Owner::Unknown,
        Err(_) => Owner::Stranger,
    };
    std::iter::successors(Some(stat), |stat| Stat::read(stat.parent))
        .take(MAX_ANCESTORS)
        .find(|stat| stat.process.is_shim())
        .map_or(without_trace, |stat| Owner::Job(Trace::Shim(stat.process)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_8_9_10_only_identified_processes_count_as_foreign() {
        let (own, gone) = (std::process::id(), u32::MAX >> 1);
        let found = Owners::new(true).identify(&[own, gone]);
        assert_eq!((&found[&own].0, &found[&gone].0), (&Owner::Stranger, &Owner::Nobody));
        let mut in_container = Owners { knows_pids: false, ..Owners::new(true) };
        assert_eq!(in_container.identify(&[own])[&own].0, Owner::Unknown);
    }
}
