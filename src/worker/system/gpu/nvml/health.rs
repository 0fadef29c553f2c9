//! Tracks the GPU inventory and each GPU's health across driver polls. Does no I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    links::{self, Connected},
    reader::{Card, Links},
    xid::{self, Remedy},
};
use drigs_core::model::{
    Bytes, Collect as _, Gpu, GpuHealth, GpuUuid, Millis, Sort as _, Timestamp, topology::Topology,
};

/// All GPUs seen since the machine booted, with their health. Cards cannot be unplugged from a running machine, so none is
/// forgotten. The worker stores this on disk, so the GPUs stay known while the driver hangs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthTracker {
    known: Vec<TrackedGpu>,
    /// The GPUs and MIG instances that no longer exist because their card's MIG layout changed, each with the UUID of that physical
    /// card.
    #[serde(default)]
    removed: BTreeMap<GpuUuid, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TrackedGpu {
    gpu: Gpu,
    /// The UUID of the physical card.
    card: String,
    bus: String,
    #[serde(default)]
    minor: Option<u8>,
    /// The GPU's position among its card's MIG slices.
    place: usize,
    /// The card's NVML index when it was last read.
    index: u32,
    links: Option<Links>,
    ecc_errors: Option<u64>,
    #[serde(rename = "rest")]
    cooldown: Option<Cooldown>,
}

/// A period during which a GPU gets no jobs, after an error that may be transient. The period doubles each time the error repeats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Cooldown {
    reason: String,
    until: Timestamp,
    times: u32,
    /// Whether the GPU stays quarantined indefinitely, because it needs a reset and its driver cannot report that the reset was
    /// done.
    #[serde(default)]
    needs_reset: bool,
}

const RESET_HINT: &str = "to reset the GPU, reboot the machine; or run `drigs worker maintain`, `nvidia-smi -r` and `drigs worker resume`";
const MIN_COOLDOWN: Millis = Millis::from_secs(30);
const MAX_COOLDOWN: Millis = Millis::from_secs(600);
const NOT_LISTED: &str = "the NVIDIA driver no longer lists the GPU";

impl HealthTracker {
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    pub fn gpus(&self) -> Vec<Gpu> {
        self.known.iter().map(|known| known.gpu.clone()).collect()
    }

    /// Maps each GPU's UUID to that of its physical card. Includes GPUs that no longer exist because the MIG layout changed.
    pub fn cards(&self) -> BTreeMap<GpuUuid, String> {
        let known = self.known.iter().map(|known| (known.gpu.uuid.clone(), known.card.clone()));
        self.removed.clone().into_iter().chain(known).into_map()
    }

    /// Returns the minor device number of each GPU that has a device node. A MIG instance has the number of its physical card.
    pub fn minors(&self) -> BTreeMap<GpuUuid, u8> {
        self.known
            .iter()
            .filter_map(|known| Some((known.gpu.uuid.clone(), known.minor?)))
            .into_map()
    }

    pub fn topology(&self) -> Option<Topology> {
        links::topology(self.known.iter().map(|known| Connected {
            card: &known.card,
            bus: &known.bus,
            links: known.links.as_ref(),
            is_slice: known.gpu.uuid.as_str() != known.card,
        }))
    }

    /// Whether the card's PCIe and NVLink connections have yet to be read from the driver.
    pub fn lacks_links(&self, card: &str) -> bool {
        self.known.iter().any(|known| known.card == card && known.links.is_none())
    }

    pub fn set_links(&mut self, card: &str, links: &Links) {
        let parts = self.known.iter_mut().filter(|known| known.card == card);
        parts.for_each(|known| known.links = Some(links.clone()));
    }

    pub fn update(&mut self, index: u32, card: &Card, now: Timestamp) {
        let is_part =
            |known: &TrackedGpu| card.parts.iter().any(|part| known.gpu.uuid.as_str() == part.uuid);
        // A MIG layout change removes the old slices, or the entry for the whole card.
        let is_removed = |known: &mut TrackedGpu| known.card == card.uuid && !is_part(known);
        let removed = self.known.extract_if(.., is_removed);
        self.removed.extend(removed.map(|known| (known.gpu.uuid, known.card)));
        for (place, part) in card.parts.iter().enumerate() {
            let known = self.known.iter().position(|known| known.gpu.uuid.as_str() == part.uuid);
            let old = known.map(|known| self.known.swap_remove(known));
            let cooldown = next_cooldown(card, old.as_ref(), now);
            let active = cooldown.as_ref().filter(|it| it.needs_reset || it.until > now);
            let reason = card.fault.clone().or_else(|| active.map(|it| it.reason.clone()));
            let gpu = Gpu {
                uuid: GpuUuid::from(part.uuid.as_str()),
                index: 0,
                model: part.model.clone(),
                memory: Bytes(part.total),
                compute_capability: card.capability,
                health: reason
                    .map_or(GpuHealth::Healthy, |reason| GpuHealth::Quarantined { reason }),
            };
            self.known.push(TrackedGpu {
                gpu,
                card: card.uuid.clone(),
                bus: card.bus.clone(),
                minor: card.minor,
                place,
                index,
                links: old.and_then(|old| old.links),
                ecc_errors: card.ecc_errors,
                cooldown,
            });
        }
        let order = |known: &TrackedGpu| (known.bus.clone(), known.place, known.gpu.uuid.clone());
        self.known.order_by_key(order);
        for (index, known) in (0..).zip(&mut self.known) {
            known.gpu.index = index;
        }
    }

    /// Returns the GPUs with the NVML index of their cards.
    pub fn indices(&self) -> impl Iterator<Item = (&GpuUuid, usize)> {
        self.known.iter().map(|known| (&known.gpu.uuid, known.index as usize))
    }

    /// Quarantines the GPUs that cannot be read, or that the driver no longer lists. `cards` has each card's last answer, by NVML
    /// index. Returns the errors of cards that were never read, because they have no inventory entry on which to show them.
    pub fn check_listed(&mut self, cards: &[Option<Result<&Card, &str>>]) -> Vec<String> {
        for known in &mut self.known {
            if !cards.iter().flatten().flatten().any(|card| card.uuid == known.card) {
                match cards.get(known.index as usize) {
                    Some(None) => {}
                    Some(Some(Err(reason))) => known.quarantine(reason),
                    Some(Some(Ok(_))) | None => known.quarantine(NOT_LISTED),
                }
            }
        }
        let unknown =
            (0..).zip(cards).filter(|(index, _)| self.known.iter().all(|it| it.index != *index));
        let describe = |(index, card): (u32, &Option<Result<&Card, &str>>)| {
            Some(format!("GPU {index} is unavailable: {}", card.as_ref()?.err()?))
        };
        unknown.filter_map(describe).collect()
    }

    /// Drops the quarantines until the next reading, which restores those that still hold.
    pub fn forget_health(&mut self) {
        self.known.iter_mut().for_each(|known| known.gpu.health = GpuHealth::Healthy);
    }

    /// Forgets the past errors of all GPUs, because an admin resets them.
    pub fn clear_cooldowns(&mut self) {
        self.known.iter_mut().for_each(|known| known.cooldown = None);
    }

    pub fn quarantine_all(&mut self, reason: &str) {
        self.known.iter_mut().for_each(|known| known.quarantine(reason));
    }
}

impl TrackedGpu {
    fn quarantine(&mut self, reason: &str) {
        self.gpu.health = GpuHealth::Quarantined { reason: reason.to_owned() };
    }
}

fn next_cooldown(card: &Card, old: Option<&TrackedGpu>, now: Timestamp) -> Option<Cooldown> {
    let before = old.and_then(|old| old.cooldown.clone());
    if before.as_ref().is_some_and(|cooldown| cooldown.needs_reset) {
        return before;
    }
    let classify = |code: &u64| {
        let (meaning, remedy) = xid::classify(*code, card.reports_recovery_action)?;
        Some((format!("{meaning} (XID {code})"), remedy))
    };
    let fatal = card.xids.iter().filter_map(classify).min_by_key(|(_, it)| *it != Remedy::Reset);
    let needs_reset = matches!(fatal, Some((_, Remedy::Reset))) && !card.reports_recovery_action;
    let errors = old.and_then(|old| old.ecc_errors).zip(card.ecc_errors);
    let reason = match (fatal, errors) {
        (Some((reason, _)), _) if needs_reset => format!("{reason}; {RESET_HINT}"),
        (Some((reason, _)), _) => reason,
        (None, Some((old, new))) if new > old => String::from("uncorrectable ECC error"),
        _ => return before,
    };
    let times = before.map_or(0, |cooldown| cooldown.times.min(8));
    let length = Millis(MIN_COOLDOWN.0 << times).min(MAX_COOLDOWN);
    Some(Cooldown { reason, until: now + length, times: times + 1, needs_reset })
}
