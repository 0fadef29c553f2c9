//! Placement rules: score the workers on which a request fits, and select the GPUs on a worker.

use std::cmp::Reverse;

use crate::{
    model::{Bytes, GpuSet, PlacementRule, Request},
    scheduler::{
        capacity::{Allocation, Capacity, Resources},
        class::NodeRequest,
        fleet::Node,
        fragmentation::Forecast,
        gpu_choice::alike,
    },
};

/// Ranks the workers that a job could run on, using the configured placement rule, such as best fit or spread.
#[derive(Debug, Default)]
pub(super) struct Scorer {
    pub placement: PlacementRule,
    /// The resource requests that future jobs are expected to make. Set only for [`PlacementRule::Fragmentation`], which avoids
    /// leaving free resources that those jobs could not use.
    pub forecast: Option<Forecast>,
}

/// A placement score, compared lexicographically; lower is better. Ties go to the worker that registered first.
/// The first part says that the job would get GPUs of several models.
pub(super) type Score = (bool, RuleScore);
type RuleScore = (i64, i64);

impl Scorer {
    /// Scores a worker for a request, given the GPUs that the request could get there. Lower is better.
    pub fn score(&self, node: &Node, request: &NodeRequest, usable: GpuSet) -> Score {
        let alike = alike(&node.models, usable, request.gpus.count);
        (alike.is_none(), self.score_by_rule(node, request, alike.unwrap_or(usable)))
    }

    fn score_by_rule(&self, node: &Node, request: &NodeRequest, usable: GpuSet) -> RuleScore {
        let capacity = &node.capacity;
        if self.uses_topology(request) {
            let speed = node.rings.as_ref().map_or(0, |rings| {
                let gpus = rings.choose(usable, &[], request.gpus.count).unwrap_or_default();
                rings.speed(gpus)
            });
            let (vram, rest) = best_fit(capacity, request, usable);
            return (-i64::from(speed), vram >> 20 << 32 | rest);
        }
        match self.placement {
            PlacementRule::FirstFit => (0, 0),
            PlacementRule::BinPack => (free_fraction(capacity), 0),
            PlacementRule::Spread => (-free_fraction(capacity), 0),
            PlacementRule::Fragmentation => match self.forecast.as_ref().zip(node.worker_type) {
                Some((forecast, kind)) => {
                    let resources = self.resources(node, Vec::new, request, usable);
                    (forecast.cost(kind, capacity, &resources), 0)
                }
                None => best_fit(capacity, request, usable),
            },
            PlacementRule::BestFit | PlacementRule::MemoryAware | PlacementRule::TopologyAware => {
                best_fit(capacity, request, usable)
            }
        }
    }

    /// Selects the resources, including the best GPUs, that a request gets on one worker. The `held` callback lists the GPUs of
    /// each attempt already running there.
    pub fn resources(
        &self,
        node: &Node,
        held: impl FnOnce() -> Vec<GpuSet>,
        request: &NodeRequest,
        usable: GpuSet,
    ) -> Resources {
        let wanted = request.gpus.count;
        let usable = alike(&node.models, usable, wanted).unwrap_or(usable);
        let connected = || {
            let rings = node.rings.as_ref().filter(|_| self.uses_topology(request))?;
            rings.choose(usable, &held(), wanted)
        };
        let gpus = match wanted {
            0 => GpuSet::default(),
            _ if usable.len() == wanted as usize => usable,
            _ => connected().unwrap_or_else(|| fullest(&node.capacity, wanted, usable)),
        };
        Resources::on_worker(&node.capacity, request, gpus)
    }

    /// Whether to choose the request's GPUs by interconnect speed. Never true for shared GPUs, whose small jobs are packed
    /// tightly instead.
    fn uses_topology(&self, request: &Request) -> bool {
        let requested =
            self.placement == PlacementRule::TopologyAware || request.gpus.topology_aware;
        requested && request.gpus.count > 0 && request.gpu_share().is_none()
    }
}

/// Returns the GPU set of each allocation that has GPUs.
pub(super) fn gpu_sets(allocations: &[Allocation]) -> Vec<GpuSet> {
    allocations.iter().map(|held| held.resources.gpus).filter(|gpus| !gpus.is_empty()).collect()
}

/// Scores a worker for best-fit placement. Prefers, in this order:
/// - the least free VRAM on a usable GPU, so that a 16G job avoids an 80G card and a sharing job takes the fullest card;
/// - the fewest idle GPUs, so that a CPU job avoids GPU machines;
/// - the smallest fraction of CPU and memory left.
fn best_fit(capacity: &Capacity, request: &Request, usable: GpuSet) -> RuleScore {
    let vram = match request.gpus.count {
        0 => Bytes(0),
        _ => usable.iter().map(|index| capacity.gpus[index].free).min().unwrap_or_default(),
    };
    let spare = capacity.gpus.iter().filter(|gpu| gpu.is_idle()).count() as i64;
    let left = permille(capacity.cpus.0 - request.cpus.0, capacity.total_cpus.0)
        + permille(capacity.memory.0 - request.memory.0, capacity.total_memory.0);
    (vram.0 as i64, spare << 16 | left)
}

fn fullest(capacity: &Capacity, wanted: u32, usable: GpuSet) -> GpuSet {
    let mut indices: Vec<usize> = usable.iter().collect();
    indices.sort_unstable_by_key(|index| {
        (capacity.gpus[*index].free, Reverse(capacity.gpus[*index].is_allocated()), *index)
    });
    indices.into_iter().take(wanted as usize).collect()
}

/// Returns the sum of the worker's free CPU, memory and VRAM fractions in thousandths: 0 to 3000.
fn free_fraction(capacity: &Capacity) -> i64 {
    let left: u64 = capacity.gpus.iter().map(|gpu| gpu.free.0).sum();
    let all: u64 = capacity.gpus.iter().map(|gpu| gpu.total.0).sum();
    permille(capacity.cpus.0, capacity.total_cpus.0)
        + permille(capacity.memory.0, capacity.total_memory.0)
        + permille(left, all)
}

fn permille(part: u64, whole: u64) -> i64 {
    (u128::from(part) * 1000 / u128::from(whole.max(1))) as i64
}
