//! Selects the workers for a multi-node job.
//!
//! The ranks of a job connect to each other, so all its workers must be in one network: they have the same `network` label, or
//! none. An ephemeral worker (such as a notebook behind NAT) without that label is in no network.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use crate::{
    model::{Bytes, GpuSet, MilliCpus, Worker, WorkerId},
    scheduler::{
        capacity::{Capacity, Resources},
        class::{JobClass, NETWORK, NodeRequest, RACK},
        fleet::Slot,
        gpu_choice::common_model,
    },
    state::State,
};

/// The resources that an attempt gets on each of its workers.
pub(super) type Parts = Vec<(Slot, Resources)>;
/// The resources that an attempt requests on each of its workers.
pub(super) type Requests = Vec<(Slot, NodeRequest)>;

/// Returns the worker's `network` label, which all workers of a multi-node job must share. The default is the empty string. An
/// ephemeral worker without the label gets `None`, and runs only single-node jobs.
pub(super) fn network(worker: &Worker) -> Option<&str> {
    worker.labels.get(NETWORK).map(String::as_str).or((!worker.ephemeral).then_some(""))
}

/// Like [`select_gang`], but with GPUs of one model if possible.
pub(super) fn select_alike_gang(
    state: &State,
    worker_of: &dyn Fn(Slot) -> WorkerId,
    found: Parts,
    class: &JobClass,
) -> Option<Parts> {
    let model = |(slot, it): &(Slot, Resources)| {
        common_model(state.workers.get(&worker_of(*slot))?, it.gpus)
    };
    let mut tried = BTreeSet::new();
    let alike = found.iter().filter_map(model).filter(|it| tried.insert(*it)).find_map(|wanted| {
        let parts = found.iter().filter(|it| model(it) == Some(wanted));
        select_gang(state, worker_of, parts.copied().collect(), class)
    });
    alike.or_else(|| select_gang(state, worker_of, found, class))
}

/// Selects the workers for a multi-node job from candidates sorted best first. All must be in one network. Prefers the smallest
/// single rack that has enough candidates, so that larger racks stay free.
pub(super) fn select_gang(
    state: &State,
    worker_of: &dyn Fn(Slot) -> WorkerId,
    found: Parts,
    class: &JobClass,
) -> Option<Parts> {
    let nodes = class.nodes();
    let mut networks: BTreeMap<&str, Parts> = BTreeMap::new();
    for (slot, resources) in found {
        if let Some(network) = state.workers.get(&worker_of(slot)).and_then(network) {
            networks.entry(network).or_default().push((slot, resources));
        }
    }
    let mut found =
        networks.into_values().filter(|it| it.len() >= nodes).find_map(|mut found| {
            class.required_first(state, &mut found, |(slot, _)| worker_of(*slot))?;
            Some(found)
        })?;
    if !class.requirements.required.is_empty() {
        found.truncate(nodes);
        return Some(found);
    }
    let rack = |slot: Slot| {
        let labels = &state.workers.get(&worker_of(slot))?.labels;
        labels.get(RACK).map(String::as_str)
    };
    let mut racks: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    found.iter().for_each(|(slot, _)| *racks.entry(rack(*slot)).or_default() += 1);
    let enough = racks.iter().filter(|(name, count)| name.is_some() && **count >= nodes);
    match enough.min_by_key(|(_, count)| **count).map(|(name, _)| *name) {
        Some(chosen) => found.retain(|(slot, _)| rack(*slot) == chosen),
        // Span as few racks as possible.
        None => found.sort_by_key(|(slot, _)| Reverse(racks[&rack(*slot)])),
    }
    found.truncate(nodes);
    Some(found)
}

/// Like [`spread_gpus`], but with GPUs of one model if possible.
pub(super) fn spread_alike_gpus(
    state: &State,
    request: &NodeRequest,
    capacities: Vec<(Slot, Capacity, GpuSet)>,
) -> Option<Parts> {
    let model =
        |on: &Capacity, index: usize| Some(&state.workers.get(&on.id)?.gpus.get(index)?.model);
    let models = capacities.iter().flat_map(|(_, it, gpus)| {
        it.usable(request, *gpus).iter().map(move |index| model(it, index))
    });
    let models = BTreeSet::from_iter(models);
    let alike = models.iter().filter(|_| models.len() > 1).filter_map(|wanted| {
        let narrowed = capacities.iter().map(|(slot, it, gpus)| {
            (*slot, it.clone(), gpus.iter().filter(|index| model(it, *index) == *wanted).collect())
        });
        spread_gpus(state, request, narrowed.collect())
    });
    alike.min_by_key(Vec::len).or_else(|| spread_gpus(state, request, capacities))
}

/// Places a `--nodes any` request on as few workers of one network as possible. Each worker supplies CPUs and memory in
/// proportion to its GPUs.
pub(super) fn spread_gpus(
    state: &State,
    request: &NodeRequest,
    capacities: Vec<(Slot, Capacity, GpuSet)>,
) -> Option<Parts> {
    if request.gpus.count == 0 {
        return None;
    }
    let mut networks: BTreeMap<&str, Vec<(Slot, Capacity, GpuSet)>> = BTreeMap::new();
    for (slot, capacity, eligible) in capacities {
        let Some(network) = state.workers.get(&capacity.id).and_then(network) else { continue };
        let usable = capacity.usable(request, eligible);
        networks.entry(network).or_default().push((slot, capacity, usable));
    }
    networks.into_values().find_map(|mut capacities| {
        capacities.sort_unstable_by_key(|(slot, _, usable)| (Reverse(usable.len()), *slot));
        let mut missing = request.gpus.count as usize;
        let mut found = Vec::new();
        for (slot, capacity, usable) in capacities {
            let mut parts = (1..=usable.len().min(missing)).map(|it| scale_request(request, it));
            let fits = |it: &NodeRequest| {
                it.cpus <= capacity.cpus && capacity.memory_for(it) <= capacity.free_memory()
            };
            let Some(part) = parts.rfind(fits) else { continue };
            let gpus = part.gpus.count as usize;
            found.push((slot, Resources::new(&part, usable.iter().take(gpus).collect())));
            missing -= gpus;
            if missing == 0 {
                return Some(found);
            }
        }
        None
    })
}

/// Splits the request of a `--nodes any` job into one request per chosen worker, in proportion to the GPUs that each provides.
pub(super) fn part_requests(request: &NodeRequest, parts: Parts) -> Requests {
    parts.into_iter().map(|(slot, it)| (slot, scale_request(request, it.gpus.len()))).collect()
}

/// Scales a request down to `gpus` of its GPUs, with a proportional share of its CPUs and memory.
pub(super) fn scale_request(request: &NodeRequest, gpus: usize) -> NodeRequest {
    let count = u128::from(request.gpus.count.max(1));
    let scale = |all: u64| (u128::from(all) * gpus as u128).div_ceil(count) as u64;
    let mut part = request.clone();
    part.minimum.cpus = MilliCpus(scale(request.cpus.0));
    part.minimum.memory = Bytes(scale(request.memory.0));
    part.minimum.gpus.count = gpus as u32;
    part
}
