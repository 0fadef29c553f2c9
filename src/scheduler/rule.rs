//! Placement rules: score the workers on which a request fits, and select the GPUs on a worker.

use std::cmp::Reverse;

use crate::{
    model::{Bytes, GpuSet, PlacementRule, Request},
    scheduler::{
        fleet::Site,
        fragmentation::Forecast,
        room::{Holding, Piece, Room},
    },
};

/// Scores workers by the active placement rule.
#[derive(Debug, Default)]
pub(super) struct Chooser {
    pub placement: PlacementRule,
    /// Expected future requests. Present only with [`PlacementRule::Fragmentation`].
    pub forecast: Option<Forecast>,
}

/// A placement score, compared lexicographically; lower is better. Ties go to the worker that registered first.
pub(super) type Score = (i64, i64);

impl Chooser {
    /// Scores a worker for a request that could get its `usable` GPUs.
    pub fn score(&self, site: &Site, request: &Request, usable: GpuSet) -> Score {
        let room = &site.room;
        if self.wants_links(request) {
            let speed = site.rings.as_ref().map_or(0, |rings| {
                let gpus = rings.choose(usable, &[], request.gpus.count).unwrap_or_default();
                rings.speed(gpus)
            });
            let (vram, rest) = misfit(room, request, usable);
            return (-i64::from(speed), vram >> 20 << 32 | rest);
        }
        match self.placement {
            PlacementRule::FirstFit => (0, 0),
            PlacementRule::BinPack => (room.emptiness(), 0),
            PlacementRule::Spread => (-room.emptiness(), 0),
            PlacementRule::Fragmentation => match self.forecast.as_ref().zip(site.kind) {
                Some((forecast, kind)) => {
                    let piece = self.piece(site, Vec::new, request, usable);
                    (forecast.cost(kind, room, &piece), 0)
                }
                None => misfit(room, request, usable),
            },
            PlacementRule::BestFit | PlacementRule::MemoryAware | PlacementRule::TopologyAware => {
                misfit(room, request, usable)
            }
        }
    }

    /// Selects the resources, including the best GPUs, for one node of the request. `held` returns each running attempt's GPUs.
    pub fn piece(
        &self,
        site: &Site,
        held: impl FnOnce() -> Vec<GpuSet>,
        request: &Request,
        usable: GpuSet,
    ) -> Piece {
        let wanted = request.gpus.count;
        let connected = || {
            let rings = site.rings.as_ref().filter(|_| self.wants_links(request))?;
            rings.choose(usable, &held(), wanted)
        };
        let gpus = match wanted {
            0 => GpuSet::default(),
            _ if usable.len() == wanted as usize => usable,
            _ => connected().unwrap_or_else(|| fullest(&site.room, wanted, usable)),
        };
        Piece { cpus: request.cpus, memory: request.memory, gpus, share: request.gpu_share() }
    }

    /// Whether the GPU topology matters for the request. Shared GPUs are for small jobs, which are packed instead.
    fn wants_links(&self, request: &Request) -> bool {
        let asked = self.placement == PlacementRule::TopologyAware || request.gpus.topology_aware;
        asked && request.gpus.count > 0 && request.gpu_share().is_none()
    }
}

/// Returns the GPU set of each allocation that has GPUs.
pub(super) fn sets(holdings: &[Holding]) -> Vec<GpuSet> {
    holdings.iter().map(|held| held.piece.gpus).filter(|gpus| !gpus.is_empty()).collect()
}

/// Returns the best-fit score. It compares the free VRAM of the chosen GPUs (a 16G job avoids an 80G card, and a sharing job
/// takes the fullest card), then the number of idle GPUs (a CPU job avoids GPU machines), then the fraction of CPU and memory
/// left.
fn misfit(room: &Room, request: &Request, usable: GpuSet) -> Score {
    let vram = match request.gpus.count {
        0 => Bytes(0),
        _ => usable.iter().map(|place| room.gpus[place].left).min().unwrap_or_default(),
    };
    let spare = room.gpus.iter().filter(|gpu| gpu.is_whole()).count() as i64;
    let left = permille(room.cpus.0 - request.cpus.0, room.all_cpus.0)
        + permille(room.memory.0 - request.memory.0, room.all_memory.0);
    (vram.0 as i64, spare << 16 | left)
}

fn fullest(room: &Room, wanted: u32, usable: GpuSet) -> GpuSet {
    let mut places: Vec<usize> = usable.iter().collect();
    places.sort_by_key(|place| {
        (room.gpus[*place].left, Reverse(room.gpus[*place].is_held()), *place)
    });
    places.into_iter().take(wanted as usize).collect()
}

impl Room {
    /// Returns the sum of the worker's free CPU, memory and VRAM fractions in thousandths: 0 to 3000.
    fn emptiness(&self) -> i64 {
        let left: u64 = self.gpus.iter().map(|gpu| gpu.left.0).sum();
        let all: u64 = self.gpus.iter().map(|gpu| gpu.all.0).sum();
        permille(self.cpus.0, self.all_cpus.0)
            + permille(self.memory.0, self.all_memory.0)
            + permille(left, all)
    }
}

fn permille(part: u64, whole: u64) -> i64 {
    (u128::from(part) * 1000 / u128::from(whole.max(1))) as i64
}
