//! Chooses among the GPUs that match a job's request: which ones it passes over, and which ones are alike.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{Bytes, CudaCode, CudaVersion, Gpu, GpuSet, Worker},
    state::State,
};

/// The GPUs that a job passes over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct GpuFilter {
    /// See [`Findings::cuda_code`](crate::model::Findings::cuda_code).
    pub cuda_code: BTreeSet<CudaCode>,
    /// The [`small_size`], if the job takes no small GPU.
    pub small: Option<Bytes>,
}

/// Larger cards are bought for computing, and must not idle because the lab also has much larger ones.
const MAX_SMALL_SIZE: Bytes = Bytes::from_gib(8);

impl GpuFilter {
    pub fn admits(&self, worker: &Worker, gpu: &Gpu) -> bool {
        // A job does not leave a small GPU idle in order to wait for one that is withheld for good.
        let is_offered = || gpu.withheld_for().is_none_or(|it| it == Gpu::MAINTENANCE);
        self.small.is_none_or(|size| gpu.memory > size && is_offered())
            && self.cuda_code.iter().all(|code| can_run(code, worker, gpu))
    }
}

pub(super) fn can_run(code: &CudaCode, worker: &Worker, gpu: &Gpu) -> bool {
    code.runs_on(gpu.compute_capability) && code.runs_under(CudaVersion::of_worker(&worker.labels))
}

/// Returns the VRAM up to which a GPU is *small*, as a display card is, or `None` if the cluster has no small GPU.
pub(super) fn small_size(state: &State) -> Option<Bytes> {
    let (smallest, largest) = state.gpu_size_range().filter(|it| it.0 <= MAX_SMALL_SIZE)?;
    Some(MAX_SMALL_SIZE.min(Bytes(Gpu::advertised_size(largest).0 / 4)))
        .filter(|it| smallest <= *it)
}

/// Groups a worker's GPUs by model, the smallest first. Returns no group if all are alike.
pub(super) fn models(worker: &Worker) -> Vec<GpuSet> {
    let mut groups: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    worker
        .gpus
        .iter()
        .enumerate()
        .for_each(|(index, it)| groups.entry(&it.model).or_default().push(index));
    let mut groups = Vec::from_iter(groups.into_values().filter(|it| it.len() < worker.gpus.len()));
    groups.sort_by_key(|it| worker.gpus[it[0]].memory);
    groups.into_iter().map(GpuSet::from_iter).collect()
}

/// Narrows `usable` to the first of a worker's [`models`] of which it has `wanted` GPUs.
pub(super) fn alike(models: &[GpuSet], usable: GpuSet, wanted: u32) -> Option<GpuSet> {
    if models.is_empty() || wanted < 2 {
        return Some(usable);
    }
    let mut groups =
        models.iter().map(|group| usable.iter().filter(|it| group.contains(*it)).collect());
    groups.find(|it: &GpuSet| it.len() >= wanted as usize)
}

/// Returns the model that all of these GPUs have.
pub(super) fn common_model(worker: &Worker, gpus: GpuSet) -> Option<&str> {
    let mut models = gpus.iter().map(|index| worker.gpus[index].model.as_str());
    models.next().filter(|first| models.all(|it| it == *first))
}
