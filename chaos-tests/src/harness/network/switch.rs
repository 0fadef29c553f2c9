//! Forwards packets between hosts. One thread per host reads its packets, and one more delivers delayed packets.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap},
    net::Ipv4Addr,
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Instant,
};

use anyhow::Context as _;
use tun_rs::SyncDevice;

use super::{
    packet::Packet,
    rules::{Direction, Rules},
};

/// Maximum number of delayed packets. Further packets are dropped.
const MAX_DELAYED: usize = 100_000;
const MAX_PACKET_BYTES: usize = 65_536;

type Ports = Arc<HashMap<Ipv4Addr, Arc<SyncDevice>>>;

/// Delayed packets, earliest first.
#[derive(Default)]
struct DelayQueue {
    packets: Mutex<BinaryHeap<Reverse<DelayedPacket>>>,
    changed: Condvar,
    numbers: AtomicU64,
}

struct DelayedPacket {
    due: Instant,
    /// Sequence number that orders packets due at the same time.
    number: u64,
    to: Ipv4Addr,
    bytes: Box<[u8]>,
}

/// Starts the threads. They end with the process, or when the hosts' interfaces are gone.
///
/// # Errors
/// Fails if a thread cannot be started.
pub fn start(
    devices: HashMap<Ipv4Addr, Arc<SyncDevice>>,
    rules: &Rules,
    seed: u64,
) -> anyhow::Result<()> {
    let ports: Ports = Arc::new(devices);
    let queue = Arc::new(DelayQueue::default());
    for (address, device) in ports.iter() {
        let port = Port {
            address: *address,
            device: device.clone(),
            ports: ports.clone(),
            rules: rules.clone(),
            queue: queue.clone(),
            seed,
        };
        thread::Builder::new()
            .name(format!("host {address}"))
            .spawn(move || port.run())
            .context("cannot start a thread of the switch")?;
    }
    thread::Builder::new()
        .name(String::from("delay queue"))
        .spawn(move || deliver_delayed(&ports, &queue))
        .context("cannot start the switch's delay thread")?;
    Ok(())
}

struct Port {
    address: Ipv4Addr,
    device: Arc<SyncDevice>,
    ports: Ports,
    rules: Rules,
    queue: Arc<DelayQueue>,
    seed: u64,
}

impl Port {
    fn run(self) {
        let mut buffer = vec![0; MAX_PACKET_BYTES];
        let mut directions: HashMap<Ipv4Addr, Direction> = HashMap::new();
        // An error means that the interface is gone, with its host.
        while let Ok(length) = self.device.recv(&mut buffer) {
            let bytes = &buffer[..length];
            let Some(packet) = Packet::parse(bytes) else { continue };
            let to = packet.flow.to.0;
            if !self.ports.contains_key(&to) {
                continue;
            }
            let new = || Direction::new(self.seed, self.address, to);
            let direction = directions.entry(to).or_insert_with(new);
            let now = Instant::now();
            for due in self.rules.decide(packet, direction, now).copies {
                if due <= now {
                    deliver(&self.ports, to, bytes);
                } else {
                    self.queue.add(due, to, bytes);
                }
            }
        }
    }
}

impl DelayQueue {
    fn add(&self, due: Instant, to: Ipv4Addr, bytes: &[u8]) {
        let mut packets = self.packets.lock().unwrap_or_else(PoisonError::into_inner);
        if packets.len() < MAX_DELAYED {
            let number = self.numbers.fetch_add(1, Ordering::Relaxed);
            packets.push(Reverse(DelayedPacket { due, number, to, bytes: bytes.into() }));
            self.changed.notify_one();
        }
    }
}

fn deliver_delayed(ports: &Ports, queue: &DelayQueue) {
    let mut packets = queue.packets.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let now = Instant::now();
        packets = match packets.peek().map(|Reverse(first)| first.due) {
            None => queue.changed.wait(packets).unwrap_or_else(PoisonError::into_inner),
            Some(due) if due > now => {
                let waited = queue.changed.wait_timeout(packets, due - now);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
            Some(_) => {
                if let Some(Reverse(first)) = packets.pop() {
                    deliver(ports, first.to, &first.bytes);
                }
                packets
            }
        };
    }
}

fn deliver(ports: &Ports, to: Ipv4Addr, bytes: &[u8]) {
    if let Some(device) = ports.get(&to) {
        // A host whose interface is full or gone misses the packet.
        let _ = device.send(bytes);
    }
}

impl Ord for DelayedPacket {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.due, self.number).cmp(&(other.due, other.number))
    }
}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for DelayedPacket {}
