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
const MOST_UNDER_WAY: usize = 100_000;
const LONGEST_PACKET: usize = 65_536;

type Ports = Arc<HashMap<Ipv4Addr, Arc<SyncDevice>>>;

/// Delayed packets, earliest first.
#[derive(Default)]
struct UnderWay {
    late: Mutex<BinaryHeap<Reverse<Late>>>,
    changed: Condvar,
    numbers: AtomicU64,
}

struct Late {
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
    let under_way = Arc::new(UnderWay::default());
    for (address, device) in ports.iter() {
        let port = Port {
            address: *address,
            device: device.clone(),
            ports: ports.clone(),
            rules: rules.clone(),
            under_way: under_way.clone(),
            seed,
        };
        thread::Builder::new()
            .name(format!("host {address}"))
            .spawn(move || port.run())
            .context("cannot start a thread of the switch")?;
    }
    thread::Builder::new()
        .name(String::from("delay queue"))
        .spawn(move || hand_out(&ports, &under_way))
        .context("cannot start the switch's delay thread")?;
    Ok(())
}

struct Port {
    address: Ipv4Addr,
    device: Arc<SyncDevice>,
    ports: Ports,
    rules: Rules,
    under_way: Arc<UnderWay>,
    seed: u64,
}

impl Port {
    fn run(self) {
        let mut buffer = vec![0; LONGEST_PACKET];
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
                    self.under_way.add(due, to, bytes);
                }
            }
        }
    }
}

impl UnderWay {
    fn add(&self, due: Instant, to: Ipv4Addr, bytes: &[u8]) {
        let mut late = self.late.lock().unwrap_or_else(PoisonError::into_inner);
        if late.len() < MOST_UNDER_WAY {
            let number = self.numbers.fetch_add(1, Ordering::Relaxed);
            late.push(Reverse(Late { due, number, to, bytes: bytes.into() }));
            self.changed.notify_one();
        }
    }
}

fn hand_out(ports: &Ports, under_way: &UnderWay) {
    let mut late = under_way.late.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let now = Instant::now();
        late = match late.peek().map(|Reverse(first)| first.due) {
            None => under_way.changed.wait(late).unwrap_or_else(PoisonError::into_inner),
            Some(due) if due > now => {
                let waited = under_way.changed.wait_timeout(late, due - now);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
            Some(_) => {
                if let Some(Reverse(first)) = late.pop() {
                    deliver(ports, first.to, &first.bytes);
                }
                late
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

impl Ord for Late {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.due, self.number).cmp(&(other.due, other.number))
    }
}

impl PartialOrd for Late {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Late {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Late {}
