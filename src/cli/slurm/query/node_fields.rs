//! The fields of `sinfo`, which describe a partition and a group of its nodes.

use std::rc::Rc;

use super::cluster::{NodeInfo, NodeState, is_default};
use super::format::Field;
use super::units::short_duration;
use crate::slurm::hostlist;
use drigs_client::api::QueueView;

/// One line of `sinfo`: nodes that have the same values in the line's fields.
pub struct NodeGroup {
    pub partition: Rc<QueueView>,
    /// The nodes that this `sinfo` line summarizes. Empty if no node of the partition matches the filters.
    pub nodes: Vec<Rc<NodeInfo>>,
}

/// The `sinfo --format` letters of the columns that count or list all the nodes on an output line, such as `%D` (node count).
pub const TOTALS: &str = "ACDFN";
/// The `sinfo --format` letters of the columns that show the minimum over the nodes on an output line, such as `%m` (memory). A `+`
/// follows the value if the nodes differ.
pub const MINIMUMS: &str = "cdmYz";
/// The `sinfo --format` letters of the columns that describe a partition rather than its nodes.
pub const PARTITION: &str = "aBghIlLMpPrRsS";

type NodeField = Field<NodeGroup>;

#[rustfmt::skip]
pub const FIELDS: &[NodeField] = &[
    NodeField::new('a', "Available", "AVAIL", |it| if it.partition.queue.open { "up" } else { "drain" }.into()),
    NodeField::new('A', "NodeAI", "NODES(A/I)", |it| slashed(&node_counts(it)[..2])),
    NodeField::new('b', "features_act", "ACTIVE_FEATURES", |it| first(it, NodeInfo::features)),
    NodeField::new('B', "MaxCPUsPerNode", "MAX_CPUS_PER_NODE", |_| "UNLIMITED".into()),
    NodeField::new('c', "CPUs", "CPUS", |it| minimum(it, cpus)).ordered_by(|it| smallest(it, cpus)),
    NodeField::new('C', "CPUsState", "CPUS(A/I/O/T)", |it| slashed(&cpu_counts(it))),
    NodeField::new('d', "Disk", "TMP_DISK", |it| minimum(it, |node| node.tmp_disk().0 >> 20)),
    NodeField::new('D', "Nodes", "NODES", |it| it.nodes.len().to_string()),
    NodeField::new('e', "FreeMem", "FREE_MEM", |it| first(it, |node| free_memory(node).to_string())),
    NodeField::new('E', "Reason", "REASON", |it| first(it, |node| node.reason().unwrap_or("none").into())),
    NodeField::new('f', "Features", "AVAIL_FEATURES", |it| first(it, NodeInfo::features)),
    NodeField::new('F', "NodeAIOT", "NODES(A/I/O/T)", |it| slashed(&node_counts(it))),
    NodeField::new('g', "Groups", "GROUPS", |_| "all".into()),
    NodeField::new('G', "Gres", "GRES", |it| first(it, NodeInfo::gres)),
    NodeField::new('h', "OverSubscribe", "OVERSUBSCRIBE", |_| "NO".into()),
    NodeField::new('H', "TimeStamp", "TIMESTAMP", |_| "Unknown".into()),
    NodeField::new('I', "PriorityJobFactor", "PRIO_JOB_FACTOR", |_| "1".into()),
    NodeField::new('l', "Time", "TIMELIMIT", |it| it.partition.queue.limits().max_time.map_or("infinite".into(), short_duration))
        .ordered_by(|it| it.partition.queue.limits().max_time.map_or(u64::MAX, |limit| limit.0)),
    NodeField::new('L', "DefaultTime", "DEFAULTTIME", |it| it.partition.queue.limits().default_time.map_or("n/a".into(), short_duration)),
    NodeField::new('m', "Memory", "MEMORY", |it| minimum(it, memory)).ordered_by(|it| smallest(it, memory)),
    NodeField::new('M', "PreemptMode", "PREEMPT_MODE", |_| "REQUEUE".into()),
    NodeField::new('n', "NodeHost", "HOSTNAMES", |it| first(it, |node| node.name.clone())),
    NodeField::new('N', "NodeList", "NODELIST", |it| hostlist::compress(it.nodes.iter().map(|node| &node.name))),
    NodeField::new('o', "NodeAddr", "NODE_ADDR", |it| first(it, |node| node.node.host_address())),
    NodeField::new('O', "CPUsLoad", "CPU_LOAD", |it| first(it, cpu_load)),
    NodeField::new('p', "PriorityTier Priority", "PRIO_TIER", |it| it.partition.queue.priority.to_string()),
    NodeField::new('P', "Partition", "PARTITION", |it| it.partition.name.clone() + if is_default(&it.partition) { "*" } else { "" }),
    NodeField::new('r', "Root", "ROOT", |_| "no".into()),
    NodeField::new('R', "PartitionName", "PARTITION", |it| it.partition.name.clone()),
    NodeField::new('s', "Size", "JOB_SIZE", |_| "1-infinite".into()),
    NodeField::new('S', "AllocNodes", "ALLOCNODES", |_| "all".into()),
    NodeField::new('t', "StateCompact", "STATE", |it| first(it, |node| node.state().names().0.into())).ordered_by(state_order),
    NodeField::new('T', "StateLong", "STATE", |it| first(it, |node| node.state().names().1.into())).ordered_by(state_order),
    NodeField::new('u', "User", "USER", |_| "Unknown".into()),
    NodeField::new('U', "UserLong", "USER", |_| "Unknown".into()),
    NodeField::new('v', "Version", "VERSION", |it| first(it, |node| node.worker.version.clone())),
    NodeField::new('V', "Cluster", "CLUSTER", |_| "N/A".into()),
    NodeField::new('w', "Weight", "WEIGHT", |_| "1".into()),
    // DRIGS counts only CPUs, so a node appears as one socket with one thread per core.
    NodeField::new('X', "Sockets", "SOCKETS", |_| "1".into()),
    NodeField::new('Y', "Cores", "CORES", |it| minimum(it, cpus)),
    NodeField::new('Z', "Threads", "THREADS", |_| "1".into()),
    NodeField::new('z', "SocketCoreThread", "S:C:T", |it| format!("1:{}:1", minimum(it, cpus))),
    NodeField::new(' ', "AllocMem", "ALLOCMEM", |it| first(it, |node| (node.allocated().memory.0 >> 20).to_string())),
    NodeField::new(' ', "GresUsed", "GRES_USED", |it| first(it, |node| node.gres_used(true))),
    NodeField::new(' ', "StateComplete", "STATECOMPLETE", |it| first(it, |node| complete_state(node).to_ascii_lowercase())),
];

/// Returns the base state and its flags, such as `MIXED+DRAIN`.
pub fn complete_state(node: &NodeInfo) -> &'static str {
    match node.state() {
        NodeState::Idle => "IDLE",
        NodeState::Allocated => "ALLOCATED",
        NodeState::Mixed => "MIXED",
        NodeState::Drained => "IDLE+DRAIN",
        NodeState::Draining if node.worker.cpus_used >= node.worker.cpus => "ALLOCATED+DRAIN",
        NodeState::Draining => "MIXED+DRAIN",
        NodeState::Down => "DOWN+NOT_RESPONDING",
    }
}

/// Returns the load average over five minutes, or `N/A` if the worker has not reported one.
pub fn cpu_load(node: &NodeInfo) -> String {
    let load = node.worker.host.as_ref().map(|host| host.load_percent);
    load.map_or_else(|| String::from("N/A"), |load| format!("{}.{:02}", load / 100, load % 100))
}

/// Returns the memory that is not allocated, in mebibytes.
pub fn free_memory(node: &NodeInfo) -> u64 {
    node.worker.memory.0.saturating_sub(node.worker.memory_used.0) >> 20
}

fn first(group: &NodeGroup, value: fn(&NodeInfo) -> String) -> String {
    group.nodes.first().map_or_else(|| String::from("n/a"), |node| value(node))
}

fn cpus(node: &NodeInfo) -> u64 {
    node.total().cpus
}

fn memory(node: &NodeInfo) -> u64 {
    node.total().memory.0 >> 20
}

fn smallest(group: &NodeGroup, value: fn(&NodeInfo) -> u64) -> u64 {
    group.nodes.iter().map(|node| value(node)).min().unwrap_or(0)
}

fn minimum(group: &NodeGroup, value: fn(&NodeInfo) -> u64) -> String {
    let smallest = smallest(group, value);
    let has_larger = group.nodes.iter().any(|node| value(node) > smallest);
    format!("{smallest}{}", if has_larger { "+" } else { "" })
}

fn state_order(group: &NodeGroup) -> u64 {
    group.nodes.first().map_or(0, |node| node.state() as u64)
}

/// Counts the allocated, idle, other and all nodes.
fn node_counts(group: &NodeGroup) -> [u64; 4] {
    let mut counts = [0, 0, 0, group.nodes.len() as u64];
    for node in &group.nodes {
        counts[match node.state() {
            NodeState::Allocated | NodeState::Mixed | NodeState::Draining => 0,
            NodeState::Idle => 1,
            NodeState::Drained | NodeState::Down => 2,
        }] += 1;
    }
    counts
}

/// Counts the allocated, idle, other and all CPUs.
fn cpu_counts(group: &NodeGroup) -> [u64; 4] {
    let mut counts = [0; 4];
    for node in &group.nodes {
        let (allocated, all) = (node.allocated().cpus, cpus(node));
        counts[0] += allocated;
        counts[if node.state().takes_jobs() { 1 } else { 2 }] += all.saturating_sub(allocated);
        counts[3] += all;
    }
    counts
}

fn slashed(counts: &[u64]) -> String {
    counts.iter().map(u64::to_string).collect::<Vec<_>>().join("/")
}
