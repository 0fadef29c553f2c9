//! Converts what the driver says about a card to its readings and its reported usage.

use super::{
    owner::Identities,
    raw::Holder,
    reader::{Card, Part},
};
use crate::system::clock::BootTime;
use crate::system::gpu::snapshot::{Owner, Reading, User};
use drigs_core::model::{Bytes, GpuUsage, GpuUuid};

/// `knows_pids` is that of [`Owners`](super::owner::Owners).
pub fn reading(
    part: &Part,
    identities: &Identities,
    knows_pids: bool,
    read_at: BootTime,
) -> Reading {
    let holders = part.holders.iter().flatten();
    let user = |holder: &Holder| {
        let (owner, is_dying) =
            identities.get(&holder.pid).cloned().unwrap_or((Owner::Unknown, false));
        User { owner, is_dying, memory: holder.memory.map(Bytes) }
    };
    let users: Vec<User> = holders.clone().map(user).collect();
    let desktop = holders
        .zip(&users)
        .filter(|(holder, user)| holder.graphics && user.owner == Owner::Stranger);
    let desktop = Bytes(desktop.filter_map(|(holder, _)| holder.memory).sum());
    let blind = if part.holders.is_none() {
        Some("the driver does not list the processes that use VRAM")
    } else if !knows_pids {
        Some(
            "the worker runs in a container, and the driver reports host pids, which the worker cannot match to jobs",
        )
    } else if users.iter().any(|user| user.memory.is_none()) {
        Some("the driver does not report VRAM usage per process")
    } else {
        None
    };
    Reading {
        gpu: GpuUuid::from(part.uuid.as_str()),
        read_at,
        total: Bytes(part.total),
        used: Bytes(part.used),
        free: Bytes(part.free),
        users,
        desktop: desktop.min(max_desktop_vram(Bytes(part.total))),
        unclaimed: Bytes(0),
        blind,
    }
}

/// Returns how much VRAM graphics programs outside DRIGS may use and still count as just a desktop session. Above that, as with a
/// game, they count as real users of the GPU. The threshold is 2 GiB, clamped to between 25% and 50% of the GPU's `total` VRAM.
fn max_desktop_vram(total: Bytes) -> Bytes {
    Bytes::from_gib(2).clamp(Bytes(total.0 / 4), Bytes(total.0 / 2))
}

pub fn usage_of(card: &Card, part: &Part, reading: &Reading) -> GpuUsage {
    let foreign = reading.used_by(|user| user.owner == Owner::Stranger);
    GpuUsage {
        gpu: reading.gpu.clone(),
        used: reading.used,
        foreign: foreign.min(reading.used),
        desktop: reading.desktop,
        reserved: Bytes(part.reserved),
        utilization: card.utilization,
        temperature: card.temperature,
        power: card.power.map(|milliwatts| milliwatts.div_ceil(1000)),
        guard: None,
        foreign_programs: Vec::new(),
    }
}
