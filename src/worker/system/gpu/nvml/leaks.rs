//! Detects VRAM that is held by no process, or by a killed process that does not exit.

use std::collections::BTreeMap;

use super::{Owner, owner::Owners, reader::Card};
use drigs_client::proc;
use drigs_core::model::{Bytes, Gpu, GpuUuid};

/// Tracks suspected VRAM leaks for each physical GPU, by UUID.
#[derive(Debug, Default)]
pub struct Leaks(BTreeMap<String, CardState>);

#[derive(Debug, Default)]
struct CardState {
    /// Whether the driver has ever reported a process that uses this GPU. Some drivers never report any, so with them an empty
    /// process list does not indicate a leak.
    lists_processes: bool,
    /// Number of consecutive polls that showed a leak. One is not enough, since an exiting process frees its VRAM with a delay.
    polls: u32,
}

const MIN_POLLS: u32 = 3;
const MIN_LEAK_BYTES: u64 = 256 << 20;
pub const LEAK: &str = "VRAM leak: memory is in use but belongs to no process";
pub const HUNG: &str = "a killed process is hung on the GPU and does not exit";

impl Leaks {
    /// Returns the GPUs that show a VRAM leak or a hung process, but not yet in enough consecutive polls to be taken out of
    /// service.
    pub fn unconfirmed(&self) -> Vec<GpuUuid> {
        let cards = self.0.iter().filter(|(_, state)| (1..MIN_POLLS).contains(&state.polls));
        cards.map(|(uuid, _)| GpuUuid::from(uuid.as_str())).collect()
    }

    /// Checks a GPU's latest status for leaked VRAM or a hung process. Once enough polls confirm either, returns the reason for
    /// taking the GPU out of service.
    pub fn check(&mut self, card: &Card, owners: Owners) -> Option<String> {
        // Skip cards with several MIG slices, whose memory is freed with the slice.
        let [part] = &card.parts[..] else { return None };
        let holders = part.holders.as_ref()?;
        let state = self.0.entry(card.uuid.clone()).or_default();
        state.lists_processes |= !holders.is_empty();
        let is_gone = |pid| owners.lookup(pid) == Owner::Nobody;
        // Inside a container, the driver may not list the host's processes.
        let is_leak = owners.knows_pids
            && state.lists_processes
            && part.used > MIN_LEAK_BYTES.max(Gpu::idle_allowance(Bytes(part.total)).0)
            && holders.iter().all(|holder| is_gone(holder.pid));
        let is_hung = owners.knows_pids && holders.iter().any(|holder| is_dying(holder.pid));
        state.polls = if is_leak || is_hung { state.polls.saturating_add(1) } else { 0 };
        let reason = if is_hung { HUNG } else { LEAK };
        (state.polls >= MIN_POLLS).then(|| reason.to_owned())
    }
}

/// Whether the process has a pending SIGKILL.
fn is_dying(pid: u32) -> bool {
    proc::status(pid).is_some_and(|it| proc::has_signal(it.sigpnd | it.shdpnd, libc::SIGKILL))
}
