//! Explains why unallocated GPU capacity is unavailable: the GPU is quarantined, or its VRAM is in use.

use std::collections::BTreeMap;

use super::worker_name;
use crate::{
    model::{Bytes, GpuHealth, Layout, WorkerId, counted},
    scheduler::{
        View,
        class::Class,
        room::{GpuRoom, Room, suiting},
    },
    state::State,
};

/// Maximum number of lines printed about unavailable GPUs.
const MOST_TOLD: usize = 5;

/// Describes the GPUs of `workers` that match `class` but are quarantined or have unallocated VRAM in use.
pub(super) fn withheld(
    state: &State,
    view: &View,
    class: &Class,
    workers: impl Iterator<Item = WorkerId>,
) -> Vec<String> {
    let mut told = workers.flat_map(|id| on_worker(state, view, class, id));
    let mut lines: Vec<String> = told.by_ref().take(MOST_TOLD).map(|(line, _)| line).collect();
    let more: u64 = told.map(|(_, gpus)| gpus).sum();
    if more > 0 {
        lines.push(format!("and {}, quarantined or with VRAM in use", counted(more, "more GPU")));
    }
    lines
}

/// Returns one line per cause on this worker, with the number of GPUs that the line covers.
fn on_worker(state: &State, view: &View, class: &Class, id: WorkerId) -> Vec<(String, u64)> {
    let found = state
        .workers
        .get(&id)
        .and_then(|worker| Some((worker, Room::of(state, view, id)?, suiting(class, worker)?)));
    let Some((worker, room, suiting)) = found else { return Vec::new() };
    let request = &class.request;
    let has_enough = room.usable(request, suiting).len() >= request.gpus.count as usize;
    if has_enough && class.layout != Layout::Anywhere {
        return Vec::new();
    }
    let name = worker_name(state, id);
    let mut sick: BTreeMap<&String, Vec<u32>> = BTreeMap::new();
    let mut lines = Vec::new();
    for place in suiting.iter() {
        let (gpu, left) = (&worker.gpus[place], &room.gpus[place]);
        match &gpu.health {
            GpuHealth::Quarantined { reason } => sick.entry(reason).or_default().push(gpu.index),
            GpuHealth::Healthy if left.can_give(request) => {}
            GpuHealth::Healthy if left.undisturbed().can_give(request) => {
                lines.push((disturbance(left, &format!("gpu-{} on {name}", gpu.index)), 1));
            }
            GpuHealth::Healthy => {}
        }
    }
    lines.extend(sick.into_iter().map(|(reason, gpus)| match gpus[..] {
        [gpu] => (format!("gpu-{gpu} on {name} is quarantined: {reason}"), 1),
        _ => {
            let count = gpus.len() as u64;
            (format!("{count} GPUs on {name} are quarantined: {reason}"), count)
        }
    }));
    lines
}

/// Describes the VRAM that is in use on a GPU beyond its allocations.
fn disturbance(left: &GpuRoom, gpu: &str) -> String {
    let by_jobs = left.undisturbed().left - left.left - left.others;
    let free = Bytes::from_gib(left.left.0 >> 30);
    if left.others > Bytes(0) && !left.is_held() && free > Bytes(0) {
        format!("foreign processes use {} of {gpu}; --gpu-mem {free} would fit", left.others)
    } else if left.others > Bytes(0) {
        format!("foreign processes use {} of {gpu}", left.others)
    } else if left.is_held() {
        format!("jobs exceed their VRAM shares of {gpu} by {by_jobs}")
    } else {
        format!("{by_jobs} of {gpu} is still in use, although the GPU is not allocated")
    }
}
