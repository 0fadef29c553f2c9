//! A simulated network with latency, partitions and broken connections.
//!
//! It carries HTTP/2 units: request and response headers, body frames, end of stream and resets. The units of one call arrive in
//! order, but calls can overtake each other. As with TCP, data held up by a partition is delivered when the partition heals,
//! unless a keep-alive closed the connection first. Both ends run the real gRPC code.

mod tamper;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::Frame;
use tokio::{
    sync::{mpsc, oneshot},
    task::AbortHandle,
};
use tonic::Status;

use self::tamper::{CallContext, Tamper};
use crate::planted::PlantedBug;
use crate::rng::Rng;
use crate::wire::Direction;

/// Identifies a controller or a client on the network.
pub type HostId = u64;
/// The receiving end of a request or response body.
pub type Frames = mpsc::UnboundedReceiver<Result<Frame<Bytes>, Status>>;
/// The receiving end of a response's headers.
pub type Headers = oneshot::Receiver<Result<http::response::Parts, Status>>;

#[derive(Clone)]
pub struct Network {
    inner: Arc<Mutex<Inner>>,
}

/// A request delivered to a server.
pub struct IncomingCall {
    pub request: http::Request<Frames>,
    pub call: u64,
}

struct Inner {
    /// Microseconds since the simulation started.
    now: u64,
    rng: Rng,
    hosts: BTreeMap<HostId, Host>,
    addresses: BTreeMap<String, HostId>,
    /// Partitioned links as `(from, to)`, each with the time at which it was cut.
    cuts: BTreeMap<(HostId, HostId), u64>,
    calls: BTreeMap<u64, Exchange>,
    next_call: u64,
    /// Packets in flight, keyed by arrival time and then send order.
    in_flight: BTreeMap<(u64, u64), Packet>,
    sent: u64,
    latency: Latency,
    tamper: Option<Tamper>,
    pub event_counts: BTreeMap<&'static str, u64>,
}

/// The network's latency distribution.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// Minimum and maximum of the normal latency, in microseconds.
    pub usual: (u64, u64),
    /// Number of messages per thousand that get an extra delay of up to `delay` microseconds.
    pub delayed: u64,
    pub delay: u64,
}

struct Host {
    arrivals: Option<mpsc::UnboundedSender<IncomingCall>>,
    /// Whether the host refuses connections while nothing listens. Otherwise they time out.
    refuses: bool,
    /// Set when the host's process has died. Anything that it still sends is dropped.
    dead: bool,
}

/// The state of one call, kept while either end needs it.
struct Exchange {
    client: HostId,
    server: HostId,
    request: Option<mpsc::UnboundedSender<Result<Frame<Bytes>, Status>>>,
    head: Option<oneshot::Sender<Result<http::response::Parts, Status>>>,
    response: Option<mpsc::UnboundedSender<Result<Frame<Bytes>, Status>>>,
    handler: Option<AbortHandle>,
    /// Arrival time of the latest unit in each direction. Later units never arrive before it.
    last: [u64; 2],
    held: [Vec<Unit>; 2],
    context: CallContext,
}

struct Packet {
    call: u64,
    direction: Direction,
    unit: Unit,
}

pub enum Unit {
    Open(Box<http::request::Parts>),
    Head(Box<http::response::Parts>),
    Frame(Frame<Bytes>),
    End,
    /// The sender cancelled the call, or the connection broke.
    Reset(Status),
    /// Aborts the server's handler after a reset.
    Drop,
}

/// A connection is closed after a partition of this many microseconds.
const KEEP_ALIVE: u64 = 3_000_000;

impl Network {
    pub fn new(mut rng: Rng, latency: Latency, plant: Option<PlantedBug>) -> Network {
        let tamper = plant.map(|plant| Tamper::new(plant, rng.split(1)));
        let inner = Inner {
            now: 0,
            rng,
            hosts: BTreeMap::new(),
            addresses: BTreeMap::new(),
            cuts: BTreeMap::new(),
            calls: BTreeMap::new(),
            next_call: 0,
            in_flight: BTreeMap::new(),
            sent: 0,
            latency,
            tamper,
            event_counts: BTreeMap::new(),
        };
        Network { inner: Arc::new(Mutex::new(inner)) }
    }

    pub fn add_host(&self, host: HostId) {
        self.lock().hosts.entry(host).or_insert(Host {
            arrivals: None,
            refuses: true,
            dead: false,
        });
    }

    /// Gives `host` an address, which refuses connections until it listens.
    pub fn assign(&self, host: HostId, address: &str) {
        self.lock().addresses.insert(address.to_owned(), host);
    }

    /// Makes `host` listen at `address` and returns its incoming requests.
    pub fn listen(&self, host: HostId, address: &str) -> mpsc::UnboundedReceiver<IncomingCall> {
        let (arrivals, inbox) = mpsc::unbounded_channel();
        let mut inner = self.lock();
        inner.addresses.insert(address.to_owned(), host);
        inner.hosts.insert(host, Host { arrivals: Some(arrivals), refuses: true, dead: false });
        inbox
    }

    /// Marks the process of `host` as dead. With `refuses`, its machine is still up and refuses connections.
    pub fn disconnect(&self, host: HostId, refuses: bool) {
        let mut inner = self.lock();
        inner.hosts.insert(host, Host { arrivals: None, refuses, dead: true });
        for (id, call) in inner.take_calls(|call| call.client == host || call.server == host) {
            let direction = match call.client == host {
                true => Direction::ToServer,
                false => Direction::ToClient,
            };
            let after = if refuses { inner.delay() } else { KEEP_ALIVE };
            inner.reset_after(id, call, direction, after);
        }
    }

    /// Discards the units from `host` with a sequence number above `sent`, because it lost power before they left.
    pub fn discard_sent_after(&self, host: HostId, sent: u64) {
        let mut inner = self.lock();
        let Inner { in_flight, calls, .. } = &mut *inner;
        in_flight.retain(|(_, number), packet| {
            let sender = calls.get(&packet.call).map(|call| match packet.direction {
                Direction::ToServer => call.client,
                Direction::ToClient => call.server,
            });
            *number <= sent || sender != Some(host)
        });
    }

    pub fn cut(&self, from: HostId, to: HostId) {
        let mut inner = self.lock();
        let now = inner.now;
        inner.cuts.entry((from, to)).or_insert(now);
    }

    /// Whether a call would time out, because of a partition or because `to` has no power.
    pub fn is_silent(&self, from: HostId, to: HostId) -> bool {
        let inner = self.lock();
        inner.cuts.contains_key(&(from, to)) || inner.hosts.get(&to).is_some_and(|it| !it.refuses)
    }

    pub fn heal_all(&self) {
        let mut inner = self.lock();
        inner.cuts.clear();
        inner.send_held();
    }

    pub fn set_latency(&self, latency: Latency) {
        self.lock().latency = latency;
    }

    pub fn event_counts(&self) -> BTreeMap<&'static str, u64> {
        let inner = self.lock();
        let mut event_counts = inner.event_counts.clone();
        if let Some(tamper) = &inner.tamper {
            event_counts.insert("message tampered with", tamper.rewritten);
        }
        event_counts
    }

    /// Returns the number of units sent so far.
    pub fn sent(&self) -> u64 {
        self.lock().sent
    }

    /// Delivers all due packets and closes connections whose keep-alive has expired.
    pub fn deliver(&self, now: u64) {
        let mut due = Vec::new();
        {
            let mut inner = self.lock();
            inner.now = now;
            while let Some(first) = inner.in_flight.first_entry()
                && first.key().0 <= now
            {
                due.push(first.remove());
            }
        }
        for packet in due {
            self.deliver_packet(packet);
        }
        self.break_dead_connections();
    }

    fn deliver_packet(&self, packet: Packet) {
        let Packet { call: id, direction, unit } = packet;
        let mut inner = self.lock();
        let Some(call) = inner.calls.get_mut(&id) else { return };
        match (direction, unit) {
            (Direction::ToServer, Unit::Open(parts)) => {
                let server = call.server;
                let (frames, body) = mpsc::unbounded_channel();
                call.request = Some(frames);
                let host = &inner.hosts[&server];
                let Some(arrivals) = host.arrivals.clone() else {
                    let after = if host.refuses { inner.delay() } else { KEEP_ALIVE };
                    if let Some(call) = inner.calls.remove(&id) {
                        inner.reset_after(id, call, Direction::ToClient, after);
                    }
                    return;
                };
                drop(inner);
                let request = http::Request::from_parts(*parts, body);
                // A dying host accepts nothing; `disconnect` resets its calls.
                let _ = arrivals.send(IncomingCall { request, call: id });
            }
            (Direction::ToServer, Unit::Frame(frame)) => {
                if let Some(request) = &call.request {
                    let _ = request.send(Ok(frame));
                }
            }
            (Direction::ToServer, Unit::End) => {
                let ended = call.request.take();
                drop(inner);
                drop(ended);
            }
            (Direction::ToServer, Unit::Reset(status)) => {
                let request = call.request.take();
                let at = inner.now + inner.delay();
                inner.enqueue(at, id, Direction::ToServer, Unit::Drop);
                drop(inner);
                if let Some(request) = request {
                    let _ = request.send(Err(status));
                }
            }
            (Direction::ToServer, Unit::Drop) => {
                let closed = inner.calls.remove(&id);
                drop(inner);
                if let Some(handler) = closed.and_then(|call| call.handler) {
                    handler.abort();
                }
            }
            (Direction::ToClient, Unit::Head(parts)) => {
                let head = call.head.take();
                drop(inner);
                if let Some(head) = head {
                    let _ = head.send(Ok(*parts));
                }
            }
            (Direction::ToClient, Unit::Frame(frame)) => {
                if let Some(response) = &call.response {
                    let _ = response.send(Ok(frame));
                }
            }
            (Direction::ToClient, Unit::End) => {
                let closed = inner.calls.remove(&id);
                drop(inner);
                drop(closed);
            }
            (Direction::ToClient, Unit::Reset(status)) => {
                let closed = inner.calls.remove(&id);
                drop(inner);
                if let Some(call) = closed {
                    call.fail(status);
                }
            }
            (Direction::ToServer, Unit::Head(_))
            | (Direction::ToClient, Unit::Open(_) | Unit::Drop) => {}
        }
    }

    fn break_dead_connections(&self) {
        let mut inner = self.lock();
        let now = inner.now;
        let dead: BTreeSet<_> = inner
            .cuts
            .iter()
            .filter(|(_, since)| now.saturating_sub(**since) > KEEP_ALIVE)
            .map(|(link, _)| *link)
            .collect();
        if dead.is_empty() {
            return;
        }
        let closed = inner.take_calls(|call| {
            dead.contains(&(call.client, call.server)) || dead.contains(&(call.server, call.client))
        });
        if !closed.is_empty() {
            *inner.event_counts.entry("keep-alive timeout").or_default() += 1;
        }
        drop(inner);
        for (_, mut call) in closed {
            if let Some(request) = call.request.take() {
                let _ = request.send(Err(Status::unknown("keep-alive timed out")));
            }
            if let Some(handler) = &call.handler {
                handler.abort();
            }
            call.fail(Status::unavailable("keep-alive timed out"));
        }
    }

    /// Resolves to whether `address` refuses connections from `from`. Never resolves across a partition.
    pub fn is_refused(&self, from: HostId, address: &str) -> BoxFuture<'static, bool> {
        let inner = self.lock();
        let host = inner.addresses.get(address).copied();
        let cut =
            |host| inner.cuts.contains_key(&(from, host)) || inner.cuts.contains_key(&(host, from));
        let unreachable = host.is_none_or(cut);
        let refused = host
            .and_then(|host| inner.hosts.get(&host))
            .is_some_and(|host| host.arrivals.is_none() && host.refuses);
        Box::pin(async move {
            if unreachable {
                return std::future::pending().await;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            refused
        })
    }

    /// Opens a call, and returns its id and the receivers for its response.
    pub fn begin(&self, from: HostId, address: &str) -> Result<(u64, Headers, Frames), Status> {
        let mut inner = self.lock();
        let Some(server) = inner.addresses.get(address).copied() else {
            return Err(Status::unavailable(format!("no host has the address {address}")));
        };
        let (head, head_rx) = oneshot::channel();
        let (response, response_rx) = mpsc::unbounded_channel();
        let id = inner.next_call;
        inner.next_call += 1;
        inner.calls.insert(
            id,
            Exchange {
                client: from,
                server,
                request: None,
                head: Some(head),
                response: Some(response),
                handler: None,
                last: [0; 2],
                held: Default::default(),
                context: CallContext::default(),
            },
        );
        Ok((id, head_rx, response_rx))
    }

    pub fn send(&self, call: u64, direction: Direction, unit: Unit) {
        self.lock().send(call, direction, unit);
    }

    pub fn set_handler(&self, call: u64, handler: AbortHandle) {
        if let Some(call) = self.lock().calls.get_mut(&call) {
            call.handler = Some(handler);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn send(&mut self, id: u64, direction: Direction, unit: Unit) {
        let delay = self.delay();
        let unit = self.tamper(id, direction, unit);
        let Some(call) = self.calls.get_mut(&id) else { return };
        let link = match direction {
            Direction::ToServer => (call.client, call.server),
            Direction::ToClient => (call.server, call.client),
        };
        if self.hosts.get(&link.0).is_some_and(|host| host.dead) {
            return;
        }
        if self.cuts.contains_key(&link) || !call.held[direction as usize].is_empty() {
            call.held[direction as usize].push(unit);
            *self.event_counts.entry("message held by a partition").or_default() += 1;
            return;
        }
        let at = (self.now + delay).max(call.last[direction as usize]);
        call.last[direction as usize] = at;
        self.enqueue(at, id, direction, unit);
    }

    /// Applies the planted protocol bug, if any, to a unit.
    fn tamper(&mut self, id: u64, direction: Direction, unit: Unit) -> Unit {
        let (Some(tamper), Some(call)) = (&mut self.tamper, self.calls.get_mut(&id)) else {
            return unit;
        };
        if let Unit::Open(parts) = &unit {
            call.context.path = parts.uri.path().to_owned();
        }
        let Unit::Frame(frame) = unit else { return unit };
        let link = (call.client, call.server);
        let cut = self.cuts.contains_key(&link);
        let bytes = match frame.into_data() {
            Ok(bytes) => bytes,
            Err(other) => return Unit::Frame(other),
        };
        let Some((forward, response)) =
            tamper.rewrite_frame(&mut call.context, direction, &bytes, cut)
        else {
            return Unit::Frame(Frame::data(bytes));
        };
        if let Some(response) = response {
            let at = (self.now + 4_000).max(call.last[Direction::ToClient as usize]);
            call.last[Direction::ToClient as usize] = at;
            self.enqueue(at, id, Direction::ToClient, Unit::Frame(Frame::data(response)));
        }
        Unit::Frame(Frame::data(forward))
    }

    fn enqueue(&mut self, at: u64, call: u64, direction: Direction, unit: Unit) {
        self.sent += 1;
        self.in_flight.insert((at, self.sent), Packet { call, direction, unit });
    }

    fn send_held(&mut self) {
        let ids: Vec<u64> = self.calls.keys().copied().collect();
        for id in ids {
            for direction in [Direction::ToServer, Direction::ToClient] {
                let Some(call) = self.calls.get_mut(&id) else { continue };
                let held = std::mem::take(&mut call.held[direction as usize]);
                for unit in held {
                    self.send(id, direction, unit);
                }
            }
        }
    }

    /// Sends a reset that arrives `after` microseconds from now.
    fn reset_after(&mut self, id: u64, call: Exchange, direction: Direction, after: u64) {
        let at = (self.now + after).max(call.last[direction as usize]);
        self.calls.insert(id, call);
        let unit = Unit::Reset(Status::unavailable("connection closed by the other end"));
        self.enqueue(at, id, direction, unit);
    }

    fn take_calls(&mut self, which: impl Fn(&Exchange) -> bool) -> Vec<(u64, Exchange)> {
        let ids: Vec<u64> =
            self.calls.iter().filter(|(_, call)| which(call)).map(|(id, _)| *id).collect();
        ids.into_iter().filter_map(|id| Some((id, self.calls.remove(&id)?))).collect()
    }

    fn delay(&mut self) -> u64 {
        let Latency { usual: (min, max), delayed, delay } = self.latency;
        match self.rng.below(1000) < delayed {
            true => {
                *self.event_counts.entry("message delayed").or_default() += 1;
                self.rng.between(max, max + delay)
            }
            false => self.rng.between(min, max),
        }
    }
}

impl Exchange {
    fn fail(mut self, status: Status) {
        if let Some(head) = self.head.take() {
            let _ = head.send(Err(status.clone()));
        }
        if let Some(response) = self.response.take() {
            let _ = response.send(Err(status));
        }
    }
}
