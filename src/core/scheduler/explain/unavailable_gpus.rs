//! Explains why unallocated GPU capacity is unavailable: the GPU is quarantined, or its VRAM is in use.

use std::collections::BTreeMap;

use crate::scheduler::format::{MAX_LISTED, relative_time};
use crate::{
    model::{Bytes, ForeignProgram, GpuHealth, Layout, WorkerId, counted},
    scheduler::{
        View,
        capacity::{Capacity, GpuCapacity, eligible_gpus},
        class::JobClass,
    },
    state::State,
};

/// Describes the GPUs that would suit a job but are quarantined, or have more VRAM in use than is allocated.
pub(super) fn unavailable_gpus(
    state: &State,
    view: &View,
    class: &JobClass,
    workers: impl Iterator<Item = WorkerId>,
) -> Vec<String> {
    let mut causes = workers.flat_map(|id| on_worker(state, view, class, id));
    let mut lines: Vec<String> = causes.by_ref().take(MAX_LISTED).map(|(line, _)| line).collect();
    let more: usize = causes.map(|(_, gpus)| gpus).sum();
    if more > 0 {
        lines.push(format!(
            "and {} unavailable because of quarantine, the driver or VRAM in use",
            counted(more, "more GPU")
        ));
    }
    lines
}

/// Explains why GPUs of one worker are unavailable. Returns one line of text per cause, with the number of GPUs affected.
fn on_worker(state: &State, view: &View, class: &JobClass, id: WorkerId) -> Vec<(String, usize)> {
    let found = state.workers.get(&id).and_then(|worker| {
        Some((worker, Capacity::new(state, view, id)?, eligible_gpus(class, worker)?))
    });
    let Some((worker, capacity, eligible)) = found else { return Vec::new() };
    let request = &class.request;
    let has_enough = capacity.usable(request, eligible).len() >= request.gpus.count as usize;
    if has_enough && class.layout != Layout::Anywhere {
        return Vec::new();
    }
    let name = &worker.name;
    let mut quarantined: BTreeMap<&String, Vec<u32>> = BTreeMap::new();
    let mut lines = Vec::new();
    for index in eligible.iter() {
        let (gpu, vram) = (&worker.gpus[index], &capacity.gpus[index]);
        match &gpu.health {
            GpuHealth::Quarantined { reason } if !gpu.has_fault() => {
                lines.push((format!("gpu-{} on {name} is {reason}", gpu.index), 1));
            }
            GpuHealth::Quarantined { reason } => {
                quarantined.entry(reason).or_default().push(gpu.index)
            }
            GpuHealth::Healthy if vram.can_allocate(request) => {}
            GpuHealth::Healthy if vram.as_allocated().can_allocate(request) => {
                let mut place = format!("gpu-{} on {name}", gpu.index);
                let programs = view.foreign_programs.get(&gpu.uuid);
                if let Some(programs) = programs.filter(|_| vram.others > Bytes(0)) {
                    let time = |at| relative_time(view.now.min(at), view.now);
                    place += &format!(" ({})", ForeignProgram::describe(programs, &time));
                }
                lines.push((describe_excess(vram, &place), 1));
            }
            GpuHealth::Healthy => {}
        }
    }
    lines.extend(quarantined.into_iter().map(|(reason, gpus)| match gpus[..] {
        [gpu] => (format!("gpu-{gpu} on {name} is quarantined: {reason}"), 1),
        _ => (format!("{} GPUs on {name} are quarantined: {reason}", gpus.len()), gpus.len()),
    }));
    lines
}

/// Explains why a GPU has more VRAM in use than the scheduler allocated, for example because of processes outside DRIGS.
fn describe_excess(vram: &GpuCapacity, gpu: &str) -> String {
    let by_jobs = vram.as_allocated().free - vram.free - vram.others;
    let free = Bytes::from_gib(vram.free.0 >> 30);
    if vram.others > Bytes(0) && !vram.is_allocated() && free > Bytes(0) {
        format!(
            "processes outside DRIGS use {} of VRAM on {gpu}; --gpu-mem {free} would fit",
            vram.others
        )
    } else if vram.others > Bytes(0) {
        format!("processes outside DRIGS use {} of VRAM on {gpu}", vram.others)
    } else if vram.is_allocated() {
        format!("the jobs that share {gpu} exceed their VRAM requests by {by_jobs}")
    } else {
        format!("{by_jobs} of VRAM on {gpu} is still in use, although the GPU is not allocated")
    }
}
