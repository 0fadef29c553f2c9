//! The names under which Slurm's commands and variables show workers.
//!
//! Scripts connect to the names in a node list, so each must be a host name or an address. A worker's own name need not be either.

use std::{
    net::{IpAddr, Ipv4Addr, ToSocketAddrs as _},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use drigs_client::api::WorkerView;
use drigs_core::model::{AllocatedNode, WorkerId, WorkerName};

/// Time limit for all DNS lookups of one command. A worker whose name is not resolved by then is shown by its address.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
const LOOKUP_THREADS: usize = 16;
/// The base for giving distinct addresses to workers that share one machine over loopback. Each gets this address plus its worker
/// id.
const LOOPBACK_BASE: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 0);

/// A worker's identity and the address at which other workers reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub worker: WorkerId,
    pub name: WorkerName,
    pub address: String,
}

impl From<&AllocatedNode> for Node {
    fn from(node: &AllocatedNode) -> Node {
        Node { worker: node.worker, name: node.name.clone(), address: node.address.clone() }
    }
}

impl From<&WorkerView> for Node {
    fn from(view: &WorkerView) -> Node {
        Node {
            worker: view.worker_id.parse().unwrap_or_default(),
            name: view.name.as_str().into(),
            address: view.node_address.clone(),
        }
    }
}

impl Node {
    /// Returns the worker's address. Workers on loopback share one machine, and each gets its own address in 127.0.0.0/8.
    pub fn host_address(&self) -> String {
        if !self.is_on_loopback() {
            return self.address.clone();
        }
        let offset = (self.worker.0 % 0xfe_0000) as u32;
        Ipv4Addr::from_bits(LOOPBACK_BASE.to_bits() + offset).to_string()
    }

    /// Whether `text` is the worker's name or its [address](Node::host_address).
    pub fn is_named(&self, text: &str) -> bool {
        self.name.as_str() == text || self.host_address() == text
    }

    fn is_on_loopback(&self) -> bool {
        self.address.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
    }

    /// Whether the worker's name resolves to an address at which other workers can reach it. A loopback result counts only if the
    /// worker itself uses loopback, because many machines map their own name to loopback in `/etc/hosts`.
    fn name_resolves(&self, lookup: fn(&str) -> Vec<IpAddr>) -> bool {
        let name = self.name.as_str();
        // The resolver would read a name such as `7` as an address.
        let is_host_name = name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-._".contains(&c))
            && name.bytes().any(|c| c.is_ascii_alphabetic());
        is_host_name && lookup(name).iter().any(|ip| !ip.is_loopback() || self.is_on_loopback())
    }
}

/// Returns the name to show for each node: the worker's name if that resolves on this machine, and otherwise its address. Blocks for
/// at most half a second.
pub fn host_names(nodes: &[Node]) -> Vec<String> {
    host_names_with(nodes, |name| {
        (name, 0).to_socket_addrs().into_iter().flatten().map(|socket| socket.ip()).collect()
    })
}

/// Returns the position of the node that `text` names. A worker's name takes precedence over another worker's address.
pub fn find(nodes: &[Node], text: &str) -> Option<usize> {
    let by_name = nodes.iter().position(|node| node.name.as_str() == text);
    by_name.or_else(|| nodes.iter().position(|node| node.is_named(text)))
}

fn host_names_with(nodes: &[Node], lookup: fn(&str) -> Vec<IpAddr>) -> Vec<String> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let queue = Arc::new((nodes.to_vec(), AtomicUsize::new(0)));
    let (sender, resolved) = mpsc::channel();
    // A lookup cannot be cancelled, so the threads are detached.
    for _ in 0..nodes.len().min(LOOKUP_THREADS) {
        let (queue, sender) = (queue.clone(), sender.clone());
        let _ = thread::Builder::new().spawn(move || {
            while Instant::now() < deadline {
                let index = queue.1.fetch_add(1, Ordering::Relaxed);
                let Some(node) = queue.0.get(index) else { break };
                if node.name_resolves(lookup) {
                    let _ = sender.send(index);
                }
            }
        });
    }
    drop(sender);
    let mut names: Vec<String> = nodes.iter().map(Node::host_address).collect();
    while let Ok(index) = resolved.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        names[index] = nodes[index].name.to_string();
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, name: &str, address: &str) -> Node {
        Node { worker: WorkerId(id), name: name.into(), address: address.to_owned() }
    }

    fn lookup(name: &str) -> Vec<IpAddr> {
        match name {
            "unknown" => Vec::new(),
            "local" => vec![Ipv4Addr::new(127, 0, 1, 1).into()],
            _ => vec![Ipv4Addr::new(192, 0, 2, 1).into()],
        }
    }

    #[test]
    fn only_names_that_other_machines_can_use_count_as_resolved() {
        for (name, address, resolves) in [
            ("gpu1", "192.0.2.1", true),
            ("unknown", "192.0.2.1", false),
            ("local", "192.0.2.1", false),
            ("local", "127.0.0.1", true),
            ("7", "192.0.2.1", false),
            ("a,b", "192.0.2.1", false),
        ] {
            assert_eq!(node(1, name, address).name_resolves(lookup), resolves, "{name} {address}");
        }
    }

    #[test]
    fn nodes_without_a_host_name_get_distinct_addresses() {
        let nodes = [node(1, "a", "127.0.0.1"), node(258, "b", "::1"), node(3, "c", "192.0.2.9")];
        assert_eq!(
            host_names_with(&nodes, |_| Vec::new()),
            ["127.1.0.1", "127.1.1.2", "192.0.2.9"]
        );
        let found = ["b", "127.1.1.2", "192.0.2.9", "d"].map(|text| find(&nodes, text));
        assert_eq!(found, [Some(1), Some(1), Some(2), None]);
    }
}
