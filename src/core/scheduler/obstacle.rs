//! Finds why each worker cannot run a task, and groups workers that have the same reason.

use std::collections::BTreeMap;

use super::format::names;
use crate::{
    model::{
        Backend, CudaVersion, Layout, Link, Mode, Request, Worker, WorkerId, counted, tmp_disk,
    },
    scheduler::{
        View,
        capacity::{Capacity, eligible_gpus},
        class::JobClass,
    },
    state::State,
};

/// Maximum number of worker names printed for one reason.
const MAX_NAMES: usize = 4;

/// The reason why a worker cannot run a task. Variants are in display order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// The worker has too few free resources. The text lists them.
    Busy(String),
    /// The worker is drained, unreachable or unhealthy.
    Unavailable(String),
    /// The worker could not run the task even if idle.
    Ineligible(String),
    /// The worker has enough free resources for the task.
    Available,
}

pub(super) fn obstacle(state: &State, view: &View, id: WorkerId, class: &JobClass) -> Obstacle {
    let worker = state.workers.get(&id);
    let Some((worker, capacity)) = worker.zip(Capacity::new(state, view, id)) else {
        return Obstacle::Unavailable(String::from("removed from the cluster"));
    };
    if let Some(reason) = ineligibility(worker, class) {
        return Obstacle::Ineligible(reason);
    }
    if let Mode::Draining { reason, .. } = &worker.mode {
        return Obstacle::Unavailable(format!("drained ({reason})"));
    }
    if let Link::Silent { since } = worker.link {
        return Obstacle::Unavailable(format!("unreachable for {}", view.now.since(since)));
    }
    if !view.in_touch.contains(&id) {
        return Obstacle::Unavailable(String::from("not connected to the leader"));
    }
    let low_disk = view.lack_of_disk(id, class.user.as_ref()).filter(|_| !class.is_cleanup());
    if let Some(reason) = view.unwell.get(&id).or(low_disk) {
        return Obstacle::Unavailable(format!("not accepting jobs: {reason}"));
    }
    match missing(&capacity, worker, class) {
        missing if missing.is_empty() => Obstacle::Available,
        missing => Obstacle::Busy(missing.join(", ")),
    }
}

pub(super) fn ineligibility(worker: &Worker, class: &JobClass) -> Option<String> {
    let request @ Request { cpus, memory, gpus, .. } = &class.request.minimum;
    if let Some(reason) = class.exclusion(worker) {
        return Some(reason.to_owned());
    }
    if let Some(backend) = class.missing_backend(worker) {
        return Some(match backend {
            Backend::Docker => String::from("neither Docker nor Apptainer is usable"),
            Backend::Native | Backend::Distributed => {
                format!("{backend:?} jobs not supported").to_lowercase()
            }
        });
    }
    if let Some((key, value)) = class.missing_label(worker) {
        return Some(format!("missing label {key}={value}"));
    }
    if !class.requirements.has_features(&worker.labels) {
        let (size, wanted) = (tmp_disk::of_worker(&worker.labels), class.requirements.tmp_disk());
        if size < wanted {
            return Some(format!("only {size} of temporary disk space, {wanted} requested"));
        }
        return Some(format!(
            "the worker's labels do not match the required features {}",
            class.requirements.features_text()
        ));
    }
    if let Some(wanted) = class.unmet_cuda(worker) {
        return Some(match CudaVersion::of_worker(&worker.labels) {
            Some(own) => format!("the driver supports CUDA {own}, and the job needs {wanted}"),
            None => format!("no CUDA version reported, and the job needs {wanted}"),
        });
    }
    if let Some(taint) = class.taint(worker) {
        return Some(format!("tainted, so usable only by jobs with the label taint={taint}"));
    }
    if !worker.offered().contains(class.capabilities) {
        let missing = class.capabilities.without(worker.offered());
        return Some(format!("needs {}", missing.remedy()));
    }
    if *cpus > worker.cpus {
        return Some(format!("only {} installed, {cpus} requested", counted(worker.cpus, "CPU")));
    }
    if *memory > worker.memory {
        return Some(format!("only {} of memory installed, {memory} requested", worker.memory));
    }
    let total = request.memory_on(worker);
    if total > worker.memory {
        return Some(format!(
            "only {} of unified memory installed, {total} requested as memory and VRAM",
            worker.memory
        ));
    }
    let hint = class.passed_over(worker).unwrap_or_default();
    match class.matching_gpus(worker).count() {
        count if count >= gpus.count as usize => None,
        0 => Some(describe_gpus(0, request) + hint),
        count => {
            Some(format!("only {}, {} requested{hint}", describe_gpus(count, request), gpus.count))
        }
    }
}

/// Describes each resource (GPUs, CPUs, memory) for which the job requests more than the worker has free.
fn missing(capacity: &Capacity, worker: &Worker, class: &JobClass) -> Vec<String> {
    let mut missing = Vec::new();
    let request @ Request { cpus, .. } = &class.request.minimum;
    let wanted = request.gpus.count as usize;
    let free = eligible_gpus(class, worker).map_or(0, |gpus| capacity.usable(request, gpus).len());
    let quarantined = worker.gpus.iter().filter(|gpu| gpu.has_fault()).count();
    let quarantined =
        if quarantined > 0 { format!(", {quarantined} quarantined") } else { String::new() };
    if class.layout == Layout::Anywhere {
        missing.push(format!("{} free{quarantined}", counted(free, "GPU")));
    } else if free < wanted {
        let hint = class.passed_over(worker).unwrap_or_default();
        missing.push(format!(
            "insufficient GPUs ({wanted} requested, {free} free{quarantined}){hint}"
        ));
    }
    if *cpus > capacity.cpus {
        missing.push(format!("insufficient CPUs ({cpus} requested, {} free)", capacity.cpus));
    }
    let (memory, free) = (capacity.memory_for(request), capacity.free_memory());
    if memory > free {
        let kind = if worker.has_unified_memory() { "unified memory" } else { "memory" };
        let uses = [
            (capacity.outside_memory, "outside DRIGS"),
            (capacity.excess_memory, "by jobs beyond their requests"),
        ];
        let uses = uses.iter().filter(|(amount, _)| amount.0 > 0);
        let uses = String::from_iter(uses.map(|(amount, by)| format!(", {amount} in use {by}")));
        missing.push(format!("insufficient {kind} ({memory} requested, {free} free{uses})"));
    }
    if class.request.exclusive && capacity.cpus < capacity.total_cpus {
        missing
            .push(String::from("the worker runs other jobs, but this job needs exclusive nodes"));
    } else if class.request.all_memory && capacity.memory < capacity.total_memory {
        missing.push(format!(
            "insufficient memory (the job requests all of the node's memory, {} free)",
            capacity.memory
        ));
    }
    missing
}

/// Describes `count` GPUs that match the request: `no H100 GPUs`, or `2 GPUs with 40G of VRAM`.
pub(super) fn describe_gpus(count: usize, request: &Request) -> String {
    let gpus = &request.gpus;
    let noun = gpus.model.as_ref().map_or(String::from("GPU"), |model| format!("{model} GPU"));
    let text = if count == 0 { format!("no {noun}s") } else { counted(count, &noun) };
    let vram = gpus.memory.map(|memory| format!("{memory} of VRAM"));
    let capability = gpus.min_compute_capability.map(|min| format!("compute capability {min}+"));
    let details: Vec<String> = vram.into_iter().chain(capability).collect();
    if details.is_empty() { text } else { format!("{text} with {}", details.join(" and ")) }
}

/// Returns one line per distinct reason, such as `3 workers (a, b, c): no H100 GPUs`.
pub(super) fn grouped(state: &State, obstacles: &[(WorkerId, Obstacle)]) -> Vec<String> {
    let mut groups: BTreeMap<&Obstacle, Vec<WorkerId>> = BTreeMap::new();
    for (worker, obstacle) in obstacles {
        groups.entry(obstacle).or_default().push(*worker);
    }
    groups.iter().map(|(obstacle, workers)| line(state, obstacle, workers)).collect()
}

fn line(state: &State, obstacle: &Obstacle, workers: &[WorkerId]) -> String {
    let names = names(state, workers.iter().take(MAX_NAMES));
    let more = if workers.len() > MAX_NAMES { ", …" } else { "" };
    let reason = match obstacle {
        Obstacle::Busy(text) | Obstacle::Unavailable(text) | Obstacle::Ineligible(text) => text,
        Obstacle::Available => "resources available",
    };
    format!("{} ({names}{more}): {reason}", counted(workers.len(), "worker"))
}
