//! Detects and explains requests that this cluster can never satisfy.

use std::collections::BTreeMap;

use super::obstacle::{describe_gpus, ineligibility};
use crate::{
    model::{
        Backend, Collect as _, CudaVersion, Gpu, GpuRequest, JobSpec, Layout, NodeRequirements,
        Request, UserName, Worker, WorkerName, counted, tmp_disk,
    },
    scheduler::{
        capacity::{Capacity, eligible_gpus},
        class::JobClass,
        gang::{network, spread_gpus},
        quota::gpu_quotas,
    },
    state::State,
};

/// Returns why the registered workers could not run the job even if idle and healthy. Returns `None` if they could, or if no
/// worker is registered.
pub fn infeasible(state: &State, user: &UserName, spec: &JobSpec) -> Option<String> {
    infeasible_class(state, &JobClass::new(state, user, spec))
}

/// Returns a message if the job alone exceeds the GPU quota of its queue or user.
pub fn beyond_quota(state: &State, user: &UserName, spec: &JobSpec) -> Option<String> {
    let requested = JobClass::new(state, user, spec).total_gpus();
    let (owner, max) = match gpu_quotas(state, &spec.queue, user) {
        [Some(max), _] if requested > max => (format!("queue `{}`", spec.queue), max),
        [_, Some(max)] if requested > max => (format!("user `{user}`"), max),
        _ => return None,
    };
    let gpus = counted(requested, "GPU");
    Some(format!("the job requests {gpus}, but the GPU quota of {owner} is {max}"))
}

pub(super) fn infeasible_class(state: &State, class: &JobClass) -> Option<String> {
    let nodes = class.nodes();
    // Every submission is checked, so the common case stops at the first suitable worker.
    let needs_any_worker = nodes == 1 && class.requirements.required.is_empty();
    if needs_any_worker && state.workers.values().any(|it| class.could_run_on(it)) {
        return None;
    }
    let suitable: Vec<&Worker> =
        state.workers.values().filter(|it| class.could_run_on(it)).collect();
    let is_missing = |name: &&WorkerName| !suitable.iter().any(|it| it.name == **name);
    let missing = class.requirements.required.iter().find(is_missing);
    if let Some(name) = missing.filter(|_| !state.workers.is_empty()) {
        let worker = state.worker_named(name.as_str());
        let why = worker.and_then(|(_, worker)| ineligibility(worker, class));
        let why = why.unwrap_or_else(|| String::from("the cluster has no such worker"));
        return Some(format!("the required worker `{name}` cannot run this job: {why}"));
    }
    if state.workers.is_empty()
        || max_per_network(&suitable, |_| 1) >= nodes
        || fits_spread(state, class)
    {
        return None;
    }
    let mut shortage = shortage(state, class);
    let restriction = restriction(state, class);
    shortage += &restriction;
    Some(match (nodes, suitable.len()) {
        (1, _) => format!("no worker can run this job: {shortage}"),
        (_, 0) => format!("no worker can run a node of this {nodes}-node job: {shortage}"),
        (_, suitable) if suitable >= nodes => format!(
            "{nodes} nodes requested, but no {nodes} suitable workers share a network (have the same value of the label `network`)"
        ),
        (_, suitable) => format!(
            "{nodes} nodes requested, but the cluster has only {}{restriction}",
            counted(suitable, "suitable worker")
        ),
    })
}

/// Returns a message suffix such as "(the job's queue and --exclude allow 2 of 5 workers)", and another for the personal workers
/// that do not take the job. It is empty if the job may use all workers or none.
fn restriction(state: &State, class: &JobClass) -> String {
    let workers = || state.workers.values();
    let (all, allowed) =
        (workers().count(), workers().filter(|it| class.exclusion(it).is_none()).count());
    if allowed == 0 {
        return String::new();
    }
    let personal = Vec::from_iter(workers().filter_map(|it| Some((&it.name, class.personal(it)?))));
    let mut text = match all - personal.len() {
        open if open == allowed => String::new(),
        open => format!(" (the job's queue and --exclude allow {allowed} of {open} workers)"),
    };
    match &personal[..] {
        [] => {}
        [(name, reason)] => text += &format!(" ({name} is {reason})"),
        more => {
            text +=
                &format!(" ({} workers are personal, and take only their owners' jobs)", more.len())
        }
    }
    text
}

/// Whether the job may spread its GPUs over several workers (`--nodes any`), and would fit that way if they were idle. The
/// workers must all be on the same network.
fn fits_spread(state: &State, class: &JobClass) -> bool {
    let workers = (0..).zip(state.workers.iter()).filter_map(|(slot, (id, worker))| {
        Some((slot, Capacity::full(*id, worker), eligible_gpus(class, worker)?))
    });
    class.layout == Layout::Anywhere
        && spread_gpus(state, &class.request, workers.collect()).is_some()
}

/// Returns the largest amount of a resource, such as GPUs, that one multi-node job could get. All workers of a job must be on one
/// network, so this adds up the workers of each network and takes the largest sum. A worker that is on no network is counted alone.
fn max_per_network(workers: &[&Worker], count: impl Fn(&Worker) -> usize) -> usize {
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
fn shortage(state: &State, class: &JobClass) -> String {
    let all: Vec<&Worker> = state.workers.values().collect();
    let admitted: Vec<&Worker> = all.iter().copied().filter(|it| class.admits(it)).collect();
    if admitted.is_empty() {
        return unmet_constraint(&all, class);
    }
    let is_outdated = |it: &Worker| !class.admits(it) && class.admits_if_upgraded(it);
    if let Some(worker) = all.iter().find(|it| is_outdated(it) && class.is_large_enough(it)) {
        return unmet_constraint(&[*worker], class);
    }
    let request = &class.request;
    let max_cpus = admitted.iter().map(|it| it.cpus).max().unwrap_or_default();
    let max_memory = admitted.iter().map(|it| it.memory).max().unwrap_or_default();
    let max_gpus = admitted.iter().map(|it| class.matching_gpus(it).count()).max().unwrap_or(0);
    let gpus = describe_gpus(request.gpus.count as usize, request);
    let mut problems = Vec::new();
    if request.cpus > max_cpus {
        let cpus = counted(request.cpus, "CPU");
        problems.push(format!("{cpus} requested, but the largest worker has {max_cpus}"));
    }
    if request.memory > max_memory {
        problems.push(format!(
            "{} of memory requested, but the largest worker has {max_memory}",
            request.memory
        ));
    } else if admitted.iter().all(|it| request.memory_on(it) > it.memory) {
        problems.push(String::from(
            "the requested memory and VRAM together exceed the workers' unified memory",
        ));
    }
    if let Some(largest) = vram_shortage(&admitted, request) {
        problems.push(largest);
    } else if request.gpus.count > 0 && max_gpus == 0 {
        problems.push(format!("the eligible workers have {}", describe_gpus(0, request)));
    } else if class.layout == Layout::Anywhere {
        let total = max_per_network(&admitted, |it| class.matching_gpus(it).count());
        problems.push(format!(
            "{gpus} requested, but the largest group of workers that share a network has {total}"
        ));
    } else if request.gpus.count as usize > max_gpus {
        problems.push(format!("{gpus} requested, but the largest worker has {max_gpus}"));
    }
    match problems.is_empty() {
        true => String::from("no single worker has all of the requested CPUs, memory and GPUs"),
        false => {
            problems.join("; ")
                + admitted.iter().find_map(|it| class.passed_over(it)).unwrap_or_default()
        }
    }
}

/// Returns an error message if no GPU has as much VRAM as the job requests. The user sees it instead of a message about too few
/// GPUs, which would hide the real cause.
fn vram_shortage(workers: &[&Worker], request: &Request) -> Option<String> {
    let memory = request.gpus.memory.filter(|_| request.gpus.count > 0)?;
    let any_size = GpuRequest { memory: None, ..request.gpus.clone() };
    let gpus = workers.iter().flat_map(|worker| &worker.gpus);
    let largest = gpus.filter(|gpu| any_size.suits(gpu)).map(|gpu| gpu.memory).max()?;
    (memory > request.gpus.largest_on(largest)).then(|| {
        let model = request.gpus.model.as_ref().map_or(String::new(), |model| format!("{model} "));
        let fits_whole = memory <= Gpu::advertised_size(largest);
        let hint = if fits_whole { " (the job fits without --gpu-sharing)" } else { "" };
        format!("{memory} of VRAM requested, but the largest {model}GPU has {largest}{hint}")
    })
}

fn unmet_constraint(workers: &[&Worker], class: &JobClass) -> String {
    let allowed: Vec<&Worker> =
        workers.iter().copied().filter(|it| class.exclusion(it).is_none()).collect();
    if allowed.is_empty() {
        let reasons = workers.iter().filter_map(|it| class.exclusion(it)).into_set();
        return format!("every worker is {}", Vec::from_iter(reasons).join(" or "));
    }
    let workers = allowed;
    if let Some(worker) = workers.iter().find(|it| class.admits_if_upgraded(it)) {
        let missing = class.capabilities.without(worker.offered());
        return format!("the matching workers need {}", missing.remedy());
    }
    if let Some(backend) = workers.iter().map(|it| class.missing_backend(it)).min().flatten() {
        return match backend {
            Backend::Docker => String::from("no worker has a usable Docker or Apptainer"),
            Backend::Native | Backend::Distributed => {
                format!("no worker supports {backend:?} jobs").to_lowercase()
            }
        };
    }
    if let Some(taint) =
        workers.iter().find_map(|it| class.taint(it).filter(|_| class.missing_label(it).is_none()))
    {
        return format!(
            "all matching workers are tainted (reserved for jobs with a matching label); add a job label such as taint={taint}"
        );
    }
    if !workers.iter().any(|it| class.requirements.has_features(&it.labels)) {
        return unmet_features(&workers, &class.requirements);
    }
    let labelled = Vec::from_iter(workers.iter().filter(|it| class.missing_label(it).is_none()));
    if let Some(wanted) = labelled.iter().map(|it| class.unmet_cuda(it)).min().flatten() {
        let newest = labelled.iter().filter_map(|it| CudaVersion::of_worker(&it.labels)).max();
        let found = newest.map_or(String::from("no worker reports a CUDA version"), |it| {
            format!("the newest driver supports {it}")
        });
        return format!(
            "the job needs CUDA {wanted}, but {found}; use packages for an older CUDA, or override that with --min-cuda"
        );
    }
    let labels: Vec<String> =
        class.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("no eligible worker is labelled {}, as the job requires", labels.join(", "))
}

fn unmet_features(workers: &[&Worker], requirements: &NodeRequirements) -> String {
    let (features, size) = (requirements.features_text(), requirements.tmp_disk());
    let largest = workers.iter().map(|it| tmp_disk::of_worker(&it.labels)).max();
    if let Some(largest) = largest.filter(|largest| *largest < size) {
        return format!(
            "{size} of temporary disk space requested, but the largest worker has {largest}; lower --tmp"
        );
    }
    let missing = match size.0 {
        0 => format!("the features {features}"),
        _ => format!("both the features {features} and {size} of temporary disk space"),
    };
    format!("no worker has {missing}; a feature is the key or value of a worker's `--label`")
}
