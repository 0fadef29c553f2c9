//! Chooses a job's queue and number of nodes from what the cluster has.

use std::{collections::BTreeSet, ops::RangeInclusive};

use crate::Failure;
use crate::slurm::nodes::{self, Node};
use crate::slurm::resources::{Demand, Shape};
use drigs_client::api::{Api, ApiError, Consistency, ErrorKind, GpuView, QueueView, WorkerView};
use drigs_client::spec::Draft;
use drigs_core::model::{
    Collect as _, MilliCpus, NodeRequirements, QueueName, UserName, WorkerName,
};

/// The cluster's workers and queues.
#[derive(Default)]
pub struct Inventory {
    pub workers: Vec<WorkerView>,
    pub queues: Vec<QueueView>,
    /// The cluster's GPUs. Empty unless the job asks for a GPU model.
    gpus: Vec<GpuView>,
}

/// What a job needs from its queue and its workers.
pub struct Needs<'a> {
    pub demand: &'a Demand,
    pub node_counts: RangeInclusive<u32>,
    /// Whether a job that accepts a range of node counts should get as many nodes as are free, instead of the minimum.
    pub prefers_many: bool,
    pub requirements: &'a NodeRequirements,
    pub draft: &'a Draft,
    pub user: &'a UserName,
}

impl Inventory {
    pub async fn fetch(api: &dyn Api, with_gpus: bool) -> Result<Inventory, Failure> {
        let consistency = Consistency::Linearizable;
        let gpus = async { if with_gpus { api.gpus(consistency).await } else { Ok(Vec::new()) } };
        let (workers, queues, gpus) =
            tokio::try_join!(api.workers(consistency), api.queues(consistency), gpus)?;
        Ok(Inventory { workers, queues, gpus })
    }

    /// Returns the workers that a list of node names or addresses stands for, and the entries that match no worker.
    pub fn find_workers(&self, names: Vec<String>) -> (BTreeSet<WorkerName>, Vec<String>) {
        let known: Vec<Node> = self.workers.iter().map(Node::from).collect();
        let (mut found, mut unknown) = (BTreeSet::new(), Vec::new());
        for name in names {
            match nodes::find(&known, &name) {
                Some(index) => found.extend([known[index].name.clone()]),
                None => unknown.push(name),
            }
        }
        (found, unknown)
    }

    /// Chooses the first of the named queues that can run the job. Returns it with the job's node count and resources per node.
    ///
    /// If none can, returns the first queue that exists, so that the submission fails with the controller's explanation. An empty
    /// list of names means the default queue.
    pub fn choose(&self, names: &[&str], needs: &Needs<'_>) -> Result<(String, Shape), Failure> {
        let default = QueueName::default();
        let default = [default.as_str()];
        let names = if names.is_empty() { &default[..] } else { names };
        let existing =
            names.iter().filter_map(|name| self.queues.iter().find(|it| it.name == *name));
        let choices: Vec<_> = existing.map(|queue| (queue, self.shape_in(queue, needs))).collect();
        let usable =
            choices.iter().find(|(queue, (shape, fits))| *fits && admits(queue, shape, needs));
        let Some((queue, (shape, _))) = usable.or(choices.first()) else {
            let known: Vec<&str> = self.queues.iter().map(|queue| queue.name.as_str()).collect();
            let message = format!(
                "invalid partition specified: no queue `{}`; the queues are: {}",
                names.join(","),
                known.join(", ")
            );
            return Err(ApiError::new(ErrorKind::NotFound, message).into());
        };
        Ok((queue.name.clone(), *shape))
    }

    /// Chooses the job's node count and resources per node for a queue. Also returns whether the queue has enough suitable workers.
    fn shape_in(&self, queue: &QueueView, needs: &Needs<'_>) -> (Shape, bool) {
        let eligible = self.workers.iter().filter(|worker| is_eligible(worker, queue, needs));
        let eligible: Vec<_> =
            eligible.map(|worker| (worker, self.gpu_count(worker, needs))).collect();
        let suitable = |shape: &Shape, must_be_free: bool| {
            let fit =
                eligible.iter().filter(|(worker, gpus)| fits(worker, *gpus, shape, must_be_free));
            fit.map(|(worker, _)| worker.name.as_str()).into_set()
        };
        let has_enough = |shape: &Shape, must_be_free: bool| {
            let names = suitable(shape, must_be_free);
            names.len() >= shape.nodes as usize
                && needs.requirements.required.iter().all(|name| names.contains(name.as_str()))
        };
        let shapes = || needs.node_counts.clone().map(|nodes| needs.demand.shape(nodes));
        let possible = || shapes().filter(|shape| shape.nodes as usize <= eligible.len());
        let largest = || possible().rfind(|shape| has_enough(shape, true));
        let chosen = needs.prefers_many.then(largest).flatten();
        match chosen.or_else(|| possible().find(|shape| has_enough(shape, false))) {
            Some(shape) => (shape, true),
            None => {
                let closest = shapes().find(|shape| !suitable(shape, false).is_empty());
                (closest.unwrap_or_else(|| needs.demand.shape(*needs.node_counts.start())), false)
            }
        }
    }

    /// Returns how many of a worker's GPUs have the model that the job asks for.
    fn gpu_count(&self, worker: &WorkerView, needs: &Needs<'_>) -> u32 {
        let Some(model) = &needs.draft.gpu_model else { return worker.gpus };
        let model = model.to_ascii_lowercase();
        let own = self.gpus.iter().filter(|gpu| gpu.worker == worker.name);
        own.filter(|gpu| gpu.model_name.to_ascii_lowercase().contains(&model)).count() as u32
    }
}

fn admits(view: &QueueView, shape: &Shape, needs: &Needs<'_>) -> bool {
    let queue = &view.queue;
    let times = needs.draft.time_limit.zip(queue.limits().max_time);
    queue.open
        && queue.is_for(needs.user)
        && times.is_none_or(|(limit, max)| limit <= max)
        && queue.max_gpus.is_none_or(|max| shape.gpus.saturating_mul(shape.nodes) <= max)
}

fn is_eligible(worker: &WorkerView, queue: &QueueView, needs: &Needs<'_>) -> bool {
    let (name, labels) = (WorkerName::new(worker.name.as_str()), &needs.draft.labels);
    let has_label = |(key, value): (&String, &String)| {
        worker.labels.get(key) == Some(value) || (key == "worker" && *value == worker.name)
    };
    queue.queue.limits().allows_worker(&name)
        && worker.owner.as_ref().is_none_or(|it| it == needs.user.as_str())
        && !needs.draft.exclude.as_ref().is_some_and(|excluded| excluded.contains(&name))
        && needs.requirements.has_features(&worker.labels)
        && labels.iter().all(has_label)
        && (labels.contains_key("taint") || !worker.labels.contains_key("taint"))
}

/// Whether a worker has the CPUs, memory and GPUs that the job needs per node. `gpus` is the worker's number of GPUs of the right
/// model. With `must_be_free`, only unallocated resources count; otherwise the worker's whole capacity does.
fn fits(worker: &WorkerView, gpus: u32, shape: &Shape, must_be_free: bool) -> bool {
    let (cpus_used, memory_used, gpus_used) = match must_be_free {
        true if worker.status != "READY" => return false,
        true => (worker.cpus_used.0, worker.memory_used.0, worker.gpus_used),
        false => (0, 0, 0),
    };
    shape.cpus <= worker.cpus.0.saturating_sub(cpus_used) / MilliCpus::from_cores(1).0
        && shape.memory.0 <= worker.memory.0.saturating_sub(memory_used)
        && shape.gpus <= gpus.min(worker.gpus.saturating_sub(gpus_used))
}
