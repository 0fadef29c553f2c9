//! Detects and explains requests that this cluster can never satisfy.

use std::collections::BTreeMap;

use super::obstacle::describe_gpus;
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

/// Returns why the registered workers could not run the job even if idle and healthy. Returns `None` if they could, or if no
/// worker is registered.
pub fn infeasible(state: &State, spec: &JobSpec) -> Option<String> {
    infeasible_class(state, &Class::of(spec))
}

/// Returns a message if the job alone exceeds the GPU quota of its queue or user.
pub fn beyond_quota(state: &State, user: &UserName, spec: &JobSpec) -> Option<String> {
    let asked = gpus_of(&spec.request, spec.nodes() as usize);
    let of_queue = state.queues.get(&spec.queue).and_then(|row| row.max_gpus);
    let of_user = state.rules().users.get(user).and_then(|rule| rule.max_gpus);
    let limits =
        [(format!("queue `{}`", spec.queue), of_queue), (format!("user `{user}`"), of_user)];
    let mut beyond = limits.into_iter().filter_map(|(who, most)| {
        let most = u64::from(most?);
        let gpus = counted(asked, "GPU");
        (asked > most)
            .then(|| format!("the job requests {gpus}, but the GPU quota of {who} is {most}"))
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
        (1, _) => format!("no worker can run this job: {shortage}"),
        (_, 0) => format!("no worker can run a node of this {nodes}-node job: {shortage}"),
        (_, able) if able >= nodes => format!(
            "{nodes} nodes requested, but no {nodes} suitable workers share a network (label `network`)"
        ),
        (_, able) => format!(
            "{nodes} nodes requested, but the cluster has only {}",
            counted(able, "suitable worker")
        ),
    })
}

/// Whether the job may spread its GPUs over several workers (`--nodes any`) and one network has enough.
fn is_scattered(state: &State, class: &Class) -> bool {
    let rooms = (0..).zip(state.workers.iter()).filter_map(|(slot, (id, worker))| {
        Some((slot, Room::whole(*id, worker), suiting(class, worker)?))
    });
    class.layout == Layout::Anywhere && anywhere(state, &class.request, rooms).is_some()
}

/// Returns the largest sum of `count` over the workers of one network. A worker without a network counts alone.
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

/// Describes the requested resources that exceed what the largest eligible worker has.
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
    let gpus = describe_gpus(request.gpus.count as usize, request);
    let mut short = Vec::new();
    if request.cpus > most_cpus {
        short.push(format!(
            "{} requested, but the largest worker has {most_cpus}",
            counted(request.cpus, "CPU")
        ));
    }
    if request.memory > most_memory {
        short.push(format!(
            "{} of memory requested, but the largest worker has {most_memory}",
            request.memory
        ));
    }
    if let Some(largest) = too_small(&admitted, request) {
        short.push(largest);
    } else if request.gpus.count > 0 && most_gpus == 0 {
        short.push(format!("the eligible workers have {}", describe_gpus(0, request)));
    } else if class.layout == Layout::Anywhere {
        let together = most_together(&admitted, |it| class.gpus_of_its_kind(it).count());
        short.push(format!("{gpus} requested, but the largest network of workers has {together}"));
    } else if request.gpus.count as usize > most_gpus {
        short.push(format!("{gpus} requested, but the largest worker has {most_gpus}"));
    }
    match short.is_empty() {
        true => String::from("no single worker has all of the requested CPUs, memory and GPUs"),
        false => short.join("; "),
    }
}

/// Returns a message if no GPU has the requested VRAM. The number of GPUs is then irrelevant.
fn too_small(workers: &[&Worker], request: &Request) -> Option<String> {
    let memory = request.gpus.memory.filter(|_| request.gpus.count > 0)?;
    let of_any_size = GpuRequest { memory: None, ..request.gpus.clone() };
    let gpus = workers.iter().flat_map(|worker| &worker.gpus);
    let largest = gpus.filter(|gpu| of_any_size.suits(gpu)).map(|gpu| gpu.memory).max()?;
    (memory > request.gpus.largest_on(largest)).then(|| {
        let model = request.gpus.model.as_ref().map_or(String::new(), |model| format!("{model} "));
        let fits_whole = memory <= Gpu::advertised_size(largest);
        let hint = if fits_whole { " (the job fits without --gpu-sharing)" } else { "" };
        format!("{memory} of VRAM requested, but the largest {model}GPU has {largest}{hint}")
    })
}

fn wrong_kind(workers: &[&Worker], class: &Class) -> String {
    if let Some(backend) = workers.iter().map(|it| class.missing_backend(it)).min().flatten() {
        return format!("no worker supports {backend:?} jobs").to_lowercase();
    }
    if let Some(taint) =
        workers.iter().find_map(|it| class.taint(it).filter(|_| class.missing_label(it).is_none()))
    {
        return format!("all matching workers are tainted; add a job label such as taint={taint}");
    }
    let labels: Vec<String> =
        class.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("no eligible worker is labelled {}", labels.join(", "))
}
