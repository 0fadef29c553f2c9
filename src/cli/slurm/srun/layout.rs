//! Chooses the nodes, CPUs and GPUs of a step, and distributes the step's tasks over those nodes. Does no I/O.

use std::cmp::Reverse;

use drigs_client::api::step::{MAX_TASKS_PER_NODE, Share};
use drigs_core::model::Sort as _;

/// What a step asks for. Nodes are given by their position in the job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The node counts that the step accepts, in order of preference.
    pub node_counts: Vec<u32>,
    pub required: Vec<u32>,
    /// The nodes that the step may use in addition to those that it requires, in order of preference.
    pub optional: Vec<u32>,
    /// The step's total number of tasks. If unset, each node runs `tasks_per_node` tasks, or one task if that is also unset.
    pub tasks: Option<u32>,
    /// The maximum number of tasks on a node.
    pub tasks_per_node: Option<u32>,
    pub cpus_per_task: Option<u32>,
    pub cpus_per_gpu: Option<u32>,
    pub gpus: Gpus,
    /// Whether the step takes only the CPUs that its tasks need, instead of all of the job's CPUs on its nodes.
    pub is_exact: bool,
    /// Whether a node may have more tasks than CPUs.
    pub overcommits: bool,
    /// Whether consecutive tasks go to different nodes, instead of the same node.
    pub is_cyclic: bool,
}

/// The GPUs that a step asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Gpus {
    /// All of the job's GPUs on the step's nodes.
    #[default]
    All,
    PerNode(u32),
    PerTask(u32),
    Total(u32),
}

/// The CPUs and GPUs that a job has on one node.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    pub cpus: u32,
    pub gpus: u32,
}

/// The part of a step on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub share: Share,
    /// The ids of the tasks, ascending.
    pub tasks: Vec<u32>,
}

/// A node that can take at least one task.
struct Candidate {
    /// The node's free resources.
    free: Share,
    max_tasks: u32,
}

impl Request {
    /// Assigns the step's tasks, CPUs and GPUs to the job's nodes, and returns one assignment per chosen node, in node order.
    /// Returns `None` if the resources that other steps hold (`in_use`) leave too little.
    pub fn place(&self, nodes: &[Capacity], in_use: &[Share]) -> Option<Vec<Part>> {
        self.node_counts.iter().find_map(|count| self.place_on(*count, nodes, in_use))
    }

    fn place_on(&self, count: u32, nodes: &[Capacity], in_use: &[Share]) -> Option<Vec<Part>> {
        let tasks = self.tasks.or_else(|| count.checked_mul(self.tasks_per_node.unwrap_or(1)))?;
        let candidate = |node: &u32| self.candidate(*node, nodes[*node as usize], in_use);
        let mut chosen: Vec<Candidate> =
            self.required.iter().map(candidate).collect::<Option<_>>()?;
        let mut others: Vec<Candidate> = self.optional.iter().filter_map(candidate).collect();
        // Nodes that can take an even share of the step keep their order.
        let even_gpus = if let Gpus::Total(total) = self.gpus { total.div_ceil(count) } else { 0 };
        others.order_by_key(|it| {
            Reverse((
                even_gpus.min(it.free.gpus.len() as u32),
                it.max_tasks.min(tasks.div_ceil(count)),
            ))
        });
        chosen.extend(others);
        chosen.truncate(count as usize);
        chosen.order_by_key(|it| it.free.node);
        if chosen.len() < count as usize || tasks < count {
            return None;
        }
        let task_counts = deal(tasks, chosen.iter().map(|it| it.max_tasks).collect())?;
        let free_gpus: Vec<u32> = chosen.iter().map(|it| it.free.gpus.len() as u32).collect();
        let gpu_counts = match self.gpus {
            Gpus::All => free_gpus,
            Gpus::PerNode(each) => vec![each; chosen.len()],
            Gpus::PerTask(each) => task_counts.iter().map(|tasks| tasks * each).collect(),
            Gpus::Total(total) => deal(total, free_gpus)?,
        };
        let parts = chosen.into_iter().zip(self.task_ids(&task_counts)).zip(gpu_counts);
        parts.map(|((node, tasks), gpus)| self.part(node.free, tasks, gpus)).collect()
    }

    fn candidate(&self, node: u32, capacity: Capacity, in_use: &[Share]) -> Option<Candidate> {
        let others = || in_use.iter().filter(|share| share.node == node);
        let cpus = capacity.cpus.saturating_sub(others().map(|share| share.cpus).sum());
        let is_free = |gpu: &u32| !others().any(|share| share.gpus.contains(gpu));
        let gpus: Vec<u32> = (0..capacity.gpus).filter(is_free).collect();
        let by_cpus = match self.overcommits {
            _ if cpus == 0 || (cpus < capacity.cpus && !self.is_exact) => 0,
            true => u32::MAX,
            false => cpus / self.cpus_per_task.unwrap_or(1),
        };
        let by_gpus = match (self.gpus, gpus.len() as u32) {
            (Gpus::All, free) if free < capacity.gpus => 0,
            (Gpus::PerNode(each), free) if free < each => 0,
            (Gpus::PerTask(each), free) => free.checked_div(each).unwrap_or(u32::MAX),
            (Gpus::All | Gpus::PerNode(_) | Gpus::Total(_), _) => u32::MAX,
        };
        let max_tasks = by_cpus
            .min(by_gpus)
            .min(self.tasks_per_node.unwrap_or(u32::MAX))
            .min(MAX_TASKS_PER_NODE);
        (max_tasks > 0).then_some(Candidate { free: Share { node, cpus, gpus }, max_tasks })
    }

    fn part(&self, mut share: Share, tasks: Vec<u32>, gpus: u32) -> Option<Part> {
        share.gpus.truncate(gpus as usize);
        let for_tasks = self.cpus_per_task.unwrap_or(1).saturating_mul(tasks.len() as u32);
        let needed = for_tasks.max(self.cpus_per_gpu.unwrap_or(0).saturating_mul(gpus));
        if needed > share.cpus && !self.overcommits {
            return None;
        }
        if self.is_exact {
            share.cpus = share.cpus.min(needed);
        }
        Some(Part { share, tasks })
    }

    /// Returns the ids of the tasks on each node, given the number of tasks on each node.
    fn task_ids(&self, counts: &[u32]) -> Vec<Vec<u32>> {
        let places = counts
            .iter()
            .enumerate()
            .flat_map(|(node, count)| (0..*count).map(move |local| (node, local)));
        let mut places: Vec<(usize, u32)> = places.collect();
        if self.is_cyclic {
            places.order_by_key(|(_, local)| *local);
        }
        let mut ids = vec![Vec::new(); counts.len()];
        places.into_iter().zip(0..).for_each(|((node, _), id)| ids[node].push(id));
        ids
    }
}

/// Distributes `total` items round-robin over slots with the given limits. Returns `None` if the items do not fit.
fn deal(mut total: u32, limits: Vec<u32>) -> Option<Vec<u32>> {
    if limits.iter().copied().map(u64::from).sum::<u64>() < total.into() {
        return None;
    }
    let mut counts = vec![0; limits.len()];
    while total > 0 {
        for (count, limit) in counts.iter_mut().zip(&limits) {
            if total > 0 && *count < *limit {
                (*count, total) = (*count + 1, total - 1);
            }
        }
    }
    Some(counts)
}
