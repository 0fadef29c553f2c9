//! Handles physical GPUs whose MIG layout changed while an attempt used them. The new MIG instances have new UUIDs but may cover
//! the VRAM that the attempt uses, so they get no jobs until it ends.

use crate::system::gpu::GpuSnapshot;
use drigs_core::model::{AttemptId, GpuHealth, GpuUuid};

/// Marks a card's new MIG instances as unschedulable while an attempt still runs on its previous MIG layout. `held` lists the
/// GPUs of all running attempts.
pub fn quarantine_repartitioned<'a>(
    snapshot: &mut GpuSnapshot,
    held: impl Iterator<Item = (AttemptId, &'a GpuUuid)>,
) {
    for (attempt, old) in held {
        if !snapshot.is_removed(old) {
            continue;
        }
        let reason = format!(
            "the MIG layout changed while {attempt} was running; the GPU is unavailable until that attempt ends"
        );
        let GpuSnapshot { gpus, cards, .. } = snapshot;
        let is_same_card = |uuid: &GpuUuid| cards.get(uuid) == cards.get(old);
        let offered = gpus.iter_mut().filter(|gpu| gpu.health == GpuHealth::Healthy);
        for gpu in offered.filter(|gpu| is_same_card(&gpu.uuid)) {
            gpu.health = GpuHealth::Quarantined { reason: reason.clone() };
        }
    }
}
