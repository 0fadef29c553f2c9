//! Fetches workers and queues, and describes them as Slurm's nodes and partitions.

use std::{collections::BTreeMap, rc::Rc};

use super::jobs::{Resources, whole_cpus};
use crate::slurm::{
    context::Context,
    hostlist,
    nodes::{self, Node},
};
use drigs_client::api::{Api as _, ApiError, Consistency, GpuView, QueueView, WorkerView};
use drigs_core::model::{Bytes, IndexSet, QueueName, Sort as _, tmp_disk};

pub struct Cluster {
    /// The default partition, followed by the others in the order of their names.
    pub partitions: Vec<Rc<QueueView>>,
    /// The nodes in the order of their names.
    pub nodes: Vec<Rc<NodeInfo>>,
}

pub struct NodeInfo {
    /// The node's name as Slurm's commands display it.
    pub name: String,
    pub node: Node,
    pub worker: WorkerView,
    /// The number of GPUs and the device ids of the allocated ones, by their type in `--gres`.
    gpus: BTreeMap<String, (u32, Vec<String>)>,
}

/// A node's state in Slurm's terms. `sinfo` sorts states in the reverse of the order in which the variants are declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeState {
    Idle,
    Allocated,
    Mixed,
    Drained,
    Draining,
    Down,
}

impl Cluster {
    pub async fn fetch(context: &Context) -> Result<Cluster, ApiError> {
        let (api, consistency) = (&context.client, Consistency::Linearizable);
        let (mut queues, workers, gpus) = tokio::try_join!(
            api.queues(consistency),
            api.workers(consistency),
            api.gpus(consistency)
        )?;
        queues.order_by_key(|queue| !is_default(queue));
        let mut types = BTreeMap::<String, BTreeMap<String, (u32, Vec<String>)>>::new();
        for GpuView { worker, model_name, held_by, device_id, .. } in gpus {
            let (all, used) =
                types.entry(worker).or_default().entry(gpu_type(&model_name)).or_default();
            *all += 1;
            used.extend((!held_by.is_empty()).then_some(device_id));
        }
        let known: Vec<Node> = workers.iter().map(Node::from).collect();
        let names = nodes::host_names(&known);
        let mut nodes = Vec::new();
        for ((name, node), worker) in names.into_iter().zip(known).zip(workers) {
            let gpus = types.remove(&worker.name).unwrap_or_default();
            nodes.push(Rc::new(NodeInfo { name, node, worker, gpus }));
        }
        nodes.order_by_key(|node| hostlist::sort_key(&node.name));
        Ok(Cluster { partitions: queues.into_iter().map(Rc::new).collect(), nodes })
    }
}

impl NodeInfo {
    pub fn is_in(&self, partition: &QueueView) -> bool {
        partition.queue.limits().allows_worker(&self.node.name)
    }

    /// A worker that cannot start jobs counts as drained.
    pub fn state(&self) -> NodeState {
        let worker = &self.worker;
        match (worker.status.as_str(), worker.running) {
            ("UNREACHABLE", _) => NodeState::Down,
            // A job that only uploads still runs, but has no resources.
            ("READY", _) if worker.cpus_used.0 == 0 => NodeState::Idle,
            ("READY", _) if worker.cpus_used >= worker.cpus => NodeState::Allocated,
            ("READY", _) => NodeState::Mixed,
            (_, 0) => NodeState::Drained,
            (_, _) => NodeState::Draining,
        }
    }

    /// Returns why the node takes no jobs.
    pub fn reason(&self) -> Option<&str> {
        self.worker.reason.as_deref().filter(|_| !self.state().takes_jobs())
    }

    pub fn total(&self) -> Resources {
        let WorkerView { cpus, memory, gpus, .. } = self.worker;
        Resources { nodes: 0, cpus: whole_cpus(cpus), memory, gpus: gpus.into() }
    }

    pub fn allocated(&self) -> Resources {
        let WorkerView { cpus_used, memory_used, gpus_used, .. } = self.worker;
        Resources {
            nodes: 0,
            cpus: whole_cpus(cpus_used),
            memory: memory_used,
            gpus: gpus_used.into(),
        }
    }

    /// Returns the worker's labels in a form that `--constraint` accepts.
    pub fn features(&self) -> String {
        let feature = |(key, value): (&String, &String)| match value.as_str() {
            "" | "true" | "yes" | "1" => key.clone(),
            _ => format!("{key}={value}"),
        };
        // Every worker has a label with its own name, which would put each node on its own line.
        let labels = self.worker.labels.iter().filter(|(key, _)| {
            !["worker", tmp_disk::LABEL, drigs_core::model::CudaVersion::LABEL]
                .contains(&key.as_str())
        });
        list_or_null(labels.map(feature))
    }

    pub fn tmp_disk(&self) -> Bytes {
        tmp_disk::of_worker(&self.worker.labels)
    }

    pub fn gres(&self) -> String {
        list_or_null(self.gpus.iter().map(|(name, (all, _))| format!("gpu:{name}:{all}")))
    }

    pub fn gres_used(&self, with_indices: bool) -> String {
        list_or_null(self.gpus.iter().map(|(name, (_, used))| gres_entry(name, used, with_indices)))
    }
}

impl NodeState {
    /// Returns the node state's abbreviated and full names in `sinfo`, such as `alloc` and `allocated`.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            NodeState::Idle => ("idle", "idle"),
            NodeState::Allocated => ("alloc", "allocated"),
            NodeState::Mixed => ("mix", "mixed"),
            NodeState::Drained => ("drain", "drained"),
            NodeState::Draining => ("drng", "draining"),
            NodeState::Down => ("down*", "down*"),
        }
    }

    pub fn takes_jobs(self) -> bool {
        self <= NodeState::Mixed
    }

    /// Returns the states that a name in `sinfo --states` selects, or `None` if Slurm has no such name.
    pub fn parse(name: &str) -> Option<&'static [NodeState]> {
        use NodeState::{Allocated, Down, Drained, Draining, Idle, Mixed};
        Some(match name.to_ascii_lowercase().as_str() {
            "all" => &[Idle, Allocated, Mixed, Drained, Draining, Down],
            "idle" => &[Idle],
            "alloc" | "allocated" => &[Allocated, Mixed],
            "mix" | "mixed" => &[Mixed],
            "drain" => &[Drained, Draining],
            "drained" => &[Drained],
            "drng" | "draining" => &[Draining],
            "down" | "no_respond" => &[Down],
            "comp" | "completing" | "cloud" | "fail" | "future" | "futr" | "maint" | "planned"
            | "power_down" | "powered_down" | "powering_down" | "powering_up" | "reboot"
            | "reserved" | "resv" | "unk" | "unknown" => &[],
            _ => return None,
        })
    }
}

pub fn is_default(partition: &QueueView) -> bool {
    partition.name == QueueName::default().as_str()
}

/// Shortens a GPU's model name to the part with its number: `NVIDIA A100-SXM4-80GB` becomes `a100`.
pub fn gpu_type(model: &str) -> String {
    let mut words = model.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    let numbered = words.clone().find(|word| word.contains(|c: char| c.is_ascii_digit()));
    numbered.or(words.next_back()).unwrap_or("gpu").to_ascii_lowercase()
}

/// Counts the GPUs of one type, as in `gpu:t4:2`, or with their indices, as in `gpu:t4:2(IDX:0-1)`.
pub fn gres_entry(name: &str, devices: &[String], with_indices: bool) -> String {
    let indices = devices.iter().filter_map(|it| it.trim_start_matches("gpu-").parse::<u32>().ok());
    match (with_indices, devices.len()) {
        (false, count) => format!("gpu:{name}:{count}"),
        (true, 0) => format!("gpu:{name}:0(IDX:N/A)"),
        (true, count) => format!("gpu:{name}:{count}(IDX:{})", indices.collect::<IndexSet>()),
    }
}

fn list_or_null(items: impl Iterator<Item = String>) -> String {
    items.reduce(|list, item| list + "," + &item).unwrap_or_else(|| String::from("(null)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_types_are_substrings_of_the_model_name() {
        let models = ["Tesla T4", "NVIDIA A100-SXM4-80GB", "NVIDIA GeForce RTX 4090", "TITAN Xp"];
        assert_eq!(models.map(gpu_type), ["t4", "a100", "4090", "xp"]);
    }
}
