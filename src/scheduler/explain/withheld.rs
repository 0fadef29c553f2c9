//! GPUs that a job does not get although no other job has them: they are sick, or their memory is in use.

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

/// Lines told.
const MOST_TOLD: usize = 5;

/// Why `workers` have fewer GPUs for one of this class than they could.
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
        lines.push(format!("and {}, sick or with memory in use", counted(more, "more GPU")));
    }
    lines
}

/// A line for each cause, and of how many GPUs it tells.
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

/// Who has what nobody was given.
fn disturbance(left: &GpuRoom, gpu: &str) -> String {
    let by_jobs = left.undisturbed().left - left.left - left.others;
    let free = Bytes::from_gib(left.left.0 >> 30);
    if left.others > Bytes(0) && !left.is_held() && free > Bytes(0) {
        format!(
            "{} of {gpu} is in use by others than jobs; --gpu-mem {free} would fit",
            left.others
        )
    } else if left.others > Bytes(0) {
        format!("{} of {gpu} is in use by others than jobs", left.others)
    } else if left.is_held() {
        format!("jobs use {by_jobs} more of {gpu} than they were given")
    } else {
        format!("{by_jobs} of {gpu} is still in use, although no job has it")
    }
}
