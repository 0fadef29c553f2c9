//! Requests that nothing in this cluster could ever meet.

use std::collections::BTreeMap;

use super::obstacle::kind_of_gpu;
use crate::{
    model::{
        Bytes, Gpu, GpuRequest, JobSpec, Layout, MilliCpus, Request, UserName, Worker, counted,
    },
    scheduler::{
        class::Class,
        gang::{anywhere, network},
        ledger::gpus_of,
        room::{Room, suiting},
    },
    state::State,
};

/// Why no registered worker, whatever its present state, could ever meet the request; `None` when some could, or when
/// there is no worker to judge by.
pub fn infeasible(state: &State, spec: &JobSpec) -> Option<String> {
    infeasible_class(state, &Class::of(spec))
}

/// Why the job could not start even if its queue and its user held nothing.
pub fn beyond_quota(state: &State, user: &UserName, spec: &JobSpec) -> Option<String> {
    let asked = gpus_of(&spec.request, spec.nodes() as usize);
    let of_queue = state.queues.get(&spec.queue).and_then(|row| row.max_gpus);
    let of_user = state.rules().users.get(user).and_then(|rule| rule.max_gpus);
    let limits =
        [(format!("queue `{}`", spec.queue), of_queue), (format!("user `{user}`"), of_user)];
    let mut beyond = limits.into_iter().filter_map(|(who, most)| {
        let most = u64::from(most?);
        let gpus = counted(asked, "GPU");
        (asked > most).then(|| format!("it asks for {gpus}, and {who} may hold {most} at one time"))
    });
    beyond.next()
}

pub(in crate::scheduler) fn infeasible_class(state: &State, class: &Class) -> Option<String> {
    let nodes = class.nodes();
    let able: Vec<&Worker> = state.workers.values().filter(|it| class.could_run_on(it)).collect();
    if state.workers.is_empty()
        || most_together(&able, |_| 1) >= nodes
        || is_scattered(state, class)
    {
        return None;
    }
    let shortage = shortage(state, class);
    Some(match (nodes, able.len()) {
        (1, _) => format!("no worker could ever run it: {shortage}"),
        (_, 0) => format!("none of the {nodes} nodes could ever run: {shortage}"),
        (_, able) if able >= nodes => format!(
            "it asks for {nodes} nodes, and no {nodes} workers that could run one of them reach each other (label `network`)"
        ),
        (_, able) => format!(
            "it asks for {nodes} nodes, and only {} could ever run one of them",
            counted(able, "worker")
        ),
    })
}

/// Whether it takes its GPUs wherever they are, and there are enough.
fn is_scattered(state: &State, class: &Class) -> bool {
    let rooms = (0..).zip(state.workers.iter()).filter_map(|(slot, (id, worker))| {
        Some((slot, Room::whole(*id, worker), suiting(class, worker)?))
    });
    class.layout == Layout::Anywhere && anywhere(state, &class.request, rooms).is_some()
}

/// The most that one network has; a worker alone counts by itself.
fn most_together(workers: &[&Worker], count: impl Fn(&Worker) -> usize) -> usize {
    let mut networks: BTreeMap<&str, usize> = BTreeMap::new();
    for worker in workers {
        if let Some(network) = network(worker) {
            *networks.entry(network).or_default() += count(worker);
        }
    }
    let alone = workers.iter().map(|worker| count(worker));
    networks.into_values().chain(alone).max().unwrap_or(0)
}

/// What is asked for beyond the most that one worker has, or that no one worker has all of it.
fn shortage(state: &State, class: &Class) -> String {
    let all: Vec<&Worker> = state.workers.values().collect();
    let admitted: Vec<&Worker> = all.iter().copied().filter(|it| class.admits(it)).collect();
    if admitted.is_empty() {
        return wrong_kind(&all, class);
    }
    let request = &class.request;
    let most_cpus = admitted.iter().map(|it| it.cpus).max().unwrap_or(MilliCpus(0));
    let most_memory = admitted.iter().map(|it| it.memory).max().unwrap_or(Bytes(0));
    let most_gpus = admitted.iter().map(|it| class.gpus_of_its_kind(it).count()).max().unwrap_or(0);
    let mut short = Vec::new();
    if request.cpus > most_cpus {
        short.push(format!(
            "asks for {}, the largest worker has {most_cpus}",
            counted(request.cpus, "CPU")
        ));
    }
    if request.memory > most_memory {
        short.push(format!(
            "asks for {} of memory, the largest worker has {most_memory}",
            request.memory
        ));
    }
    if let Some(largest) = too_small(&admitted, request) {
        short.push(largest);
    } else if class.layout == Layout::Anywhere {
        let together = most_together(&admitted, |it| class.gpus_of_its_kind(it).count());
        short.push(format!(
            "asks for {}{}, workers that reach each other have {together} of them",
            counted(request.gpus.count, "GPU"),
            kind_of_gpu(request)
        ));
    } else if request.gpus.count as usize > most_gpus {
        short.push(format!(
            "asks for {}{}, the largest worker has {most_gpus} of them",
            counted(request.gpus.count, "GPU"),
            kind_of_gpu(request)
        ));
    }
    match short.is_empty() {
        true => String::from("each thing is somewhere, but no one worker has all of it"),
        false => short.join("; "),
    }
}

/// When no GPU is large enough, that is what matters, and not how many there are.
fn too_small(workers: &[&Worker], request: &Request) -> Option<String> {
    let memory = request.gpus.memory.filter(|_| request.gpus.count > 0)?;
    let of_any_size = GpuRequest { memory: None, ..request.gpus.clone() };
    let gpus = workers.iter().flat_map(|worker| &worker.gpus);
    let largest = gpus.filter(|gpu| of_any_size.suits(gpu)).map(|gpu| gpu.memory).max()?;
    (memory > request.gpus.largest_on(largest)).then(|| {
        let model = request.gpus.model.as_ref().map_or(String::new(), |model| format!("{model} "));
        let fits_whole = memory <= Gpu::advertised_size(largest);
        let hint = if fits_whole { " (the job fits without --gpu-sharing)" } else { "" };
        format!("asks for {memory} of one GPU's memory, the largest {model}GPU has {largest}{hint}")
    })
}

fn wrong_kind(workers: &[&Worker], class: &Class) -> String {
    if let Some(backend) = workers.iter().map(|it| class.missing_backend(it)).min().flatten() {
        return format!("none runs {backend:?} jobs").to_lowercase();
    }
    if let Some(taint) =
        workers.iter().find_map(|it| class.taint(it).filter(|_| class.missing_label(it).is_none()))
    {
        return format!(
            "all that would do are kept for others, such as jobs labelled taint={taint}"
        );
    }
    let labels: Vec<String> =
        class.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("none that would do carries {}", labels.join(", "))
}
