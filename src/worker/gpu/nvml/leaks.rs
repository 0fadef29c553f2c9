//! VRAM that is in use although no process has it, or only such as are dead in all but name.

use std::{collections::BTreeMap, fs};

use super::{
    owner::{Owner, Owners},
    reader::Card,
};
use crate::model::{Bytes, Gpu, GpuUuid};

/// By the cards' UUIDs.
#[derive(Debug, Default)]
pub struct Leaks(BTreeMap<String, Seen>);

#[derive(Debug, Default)]
struct Seen {
    /// Some drivers never tell who has VRAM.
    has_told: bool,
    /// In a row: what has just ended may still be giving its own back.
    looks: u32,
}

const LOOKS: u32 = 3;
const TRIFLE: u64 = 256 << 20;
pub const LEAK: &str = "its memory is in use, and no process has it";
pub const HUNG: &str = "a process that was killed hangs in it, and does not end";
/// The place of SIGKILL in a set of signals.
const KILL: u64 = 1 << 8;

impl Leaks {
    /// Returns the cards whose leak or hung process has been seen, but not yet often enough for a quarantine.
    pub fn unconfirmed(&self) -> Vec<GpuUuid> {
        let cards = self.0.iter().filter(|(_, seen)| (1..LOOKS).contains(&seen.looks));
        cards.map(|(uuid, _)| GpuUuid::from(uuid.as_str())).collect()
    }

    /// Why nothing new should begin on this card, if that is why.
    pub fn of(&mut self, card: &Card, owners: Owners) -> Option<String> {
        // Slices come and go with their memory.
        let [part] = &card.parts[..] else { return None };
        let holders = part.holders.as_ref()?;
        let seen = self.0.entry(card.uuid.clone()).or_default();
        seen.has_told |= !holders.is_empty();
        let is_gone = |pid| owners.of(pid) == Owner::Nobody;
        // A container may not be told of anybody outside.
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

/// Whether it was sent SIGKILL, and is still there.
fn is_dying(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending = |line: &str| {
        let set = line.strip_prefix("SigPnd:").or(line.strip_prefix("ShdPnd:"))?;
        u64::from_str_radix(set.trim(), 16).ok()
    };
    status.lines().filter_map(pending).any(|set| set & KILL != 0)
}
