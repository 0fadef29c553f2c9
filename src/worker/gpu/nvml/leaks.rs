//! Detects VRAM that is held by no process, or by a killed process that does not exit.

use std::{collections::BTreeMap, fs};

use super::{
    owner::{Owner, Owners},
    reader::Card,
};
use crate::model::{Bytes, Gpu, GpuUuid};

/// Leak detection state, by card UUID.
#[derive(Debug, Default)]
pub struct Leaks(BTreeMap<String, Seen>);

#[derive(Debug, Default)]
struct Seen {
    /// Whether the driver has ever listed a process on this card. Some drivers never do.
    has_told: bool,
    /// Number of consecutive polls that showed a leak. One is not enough, since an exiting process frees its VRAM with a delay.
    looks: u32,
}

const LOOKS: u32 = 3;
const TRIFLE: u64 = 256 << 20;
pub const LEAK: &str = "VRAM leak: memory is in use but belongs to no process";
pub const HUNG: &str = "a killed process is hung on the GPU and does not exit";
/// The bit of SIGKILL in a signal mask.
const KILL: u64 = 1 << 8;

impl Leaks {
    /// Returns the cards whose leak or hung process has been seen, but not yet often enough for a quarantine.
    pub fn unconfirmed(&self) -> Vec<GpuUuid> {
        let cards = self.0.iter().filter(|(_, seen)| (1..LOOKS).contains(&seen.looks));
        cards.map(|(uuid, _)| GpuUuid::from(uuid.as_str())).collect()
    }

    /// Records a reading, and returns a quarantine reason if the card has a confirmed leak or hung process.
    pub fn of(&mut self, card: &Card, owners: Owners) -> Option<String> {
        // Skip cards with several MIG slices, whose memory is freed with the slice.
        let [part] = &card.parts[..] else { return None };
        let holders = part.holders.as_ref()?;
        let seen = self.0.entry(card.uuid.clone()).or_default();
        seen.has_told |= !holders.is_empty();
        let is_gone = |pid| owners.of(pid) == Owner::Nobody;
        // Inside a container, the driver may not list the host's processes.
        let is_leak = owners.knows_pids
            && seen.has_told
            && part.used > TRIFLE.max(Gpu::idle_allowance(Bytes(part.total)).0)
            && holders.iter().all(|holder| is_gone(holder.pid));
        let is_hung = owners.knows_pids && holders.iter().any(|holder| is_dying(holder.pid));
        seen.looks = if is_leak || is_hung { seen.looks.saturating_add(1) } else { 0 };
        let reason = if is_hung { HUNG } else { LEAK };
        (seen.looks >= LOOKS).then(|| reason.to_owned())
    }
}

/// Whether the process has a pending SIGKILL.
fn is_dying(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending = |line: &str| {
        let set = line.strip_prefix("SigPnd:").or(line.strip_prefix("ShdPnd:"))?;
        u64::from_str_radix(set.trim(), 16).ok()
    };
    status.lines().filter_map(pending).any(|set| set & KILL != 0)
}
