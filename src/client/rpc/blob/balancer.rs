//! Spreads a worker's chunk transfers over the controllers, each of which has a copy of the job data and its own network link.

use std::{collections::BTreeMap, net::UdpSocket, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{net::lookup_host, time::Instant};

use super::link::Links;
use crate::api::blob::{Request, Response, Scope};
use crate::rpc::{convert::Wire as _, proto};
use drigs_core::model::BlobHash;

pub struct Balancer {
    links: Arc<Links>,
    controllers: Mutex<BTreeMap<String, Controller>>,
}

#[derive(Default)]
struct Controller {
    probed_at: Option<Instant>,
    /// `None` unless it has passed its last probe, and every request since.
    location: Option<Location>,
    /// Each pending request holds a clone.
    pending: Arc<()>,
    /// Moving average of a request's duration.
    latency: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Location {
    ThisMachine,
    OtherMachine,
}

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// A controller is left out while its latency exceeds the lowest by this factor. Chunks are used in order, so it would delay all.
const MAX_LATENCY_RATIO: u32 = 8;
/// Differences below this latency say more about the size of the chunks than about the link.
const MIN_LATENCY: Duration = Duration::from_millis(50);

impl Balancer {
    pub fn new(links: Arc<Links>) -> Arc<Balancer> {
        Arc::new(Balancer { links, controllers: Mutex::default() })
    }

    /// Sends a read of the chunk `wanted`, or else a write, to the best controller. `None` if there is none, or if it fails.
    pub async fn call(
        self: &Arc<Self>,
        scope: &Scope,
        body: &Bytes,
        wanted: Option<BlobHash>,
    ) -> Option<Response> {
        self.start_probes(scope);
        let (address, _pending) = self.choose(wanted.is_some())?;
        let started = Instant::now();
        let response = self.links.call(&address, body.clone(), wanted).await.ok();
        self.controllers.lock().entry(address).and_modify(|it| {
            let elapsed = started.elapsed();
            it.latency = Some(it.latency.map_or(elapsed, |mean| (3 * mean + elapsed) / 4));
            it.location = it.location.filter(|_| response.is_some());
        });
        response
    }

    fn choose(&self, is_read: bool) -> Option<(String, Arc<()>)> {
        // A controller on this machine would send each write over this machine's link once for every other controller.
        let preferred = if is_read { Location::ThisMachine } else { Location::OtherMachine };
        let all = self.controllers.lock();
        let location =
            all.values().filter_map(|it| it.location).min_by_key(|it| *it != preferred)?;
        let usable = all.iter().filter(|(_, it)| it.location == Some(location));
        let lowest = usable.clone().filter_map(|(_, it)| it.latency).min();
        let limit = lowest.map(|it| MAX_LATENCY_RATIO * it.max(MIN_LATENCY));
        let (address, chosen) = usable
            .filter(|(_, it)| it.latency <= limit)
            .min_by_key(|(_, it)| (Arc::strong_count(&it.pending), rand::random::<u16>()))?;
        Some((address.clone(), chosen.pending.clone()))
    }

    /// Probes run in the background, because a worker behind NAT may reach only some controllers.
    fn start_probes(self: &Arc<Self>, scope: &Scope) {
        let (Scope::Attempt { worker, attempt } | Scope::Dataset { worker, attempt, .. }) = *scope
        else {
            return;
        };
        let (members, mut all) = (self.links.dialer.members(), self.controllers.lock());
        all.retain(|address, _| members.contains(address));
        for address in members {
            let probed_at = &mut all.entry(address.clone()).or_default().probed_at;
            if probed_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
                continue;
            }
            *probed_at = Some(Instant::now());
            let this = self.clone();
            crate::spawn(async move {
                let location = this.probe(&address, Scope::Attempt { worker, attempt }).await;
                this.controllers
                    .lock()
                    .entry(address)
                    .and_modify(|it| (it.location, it.latency) = (location, None));
            });
        }
    }

    async fn probe(&self, address: &str, scope: Scope) -> Option<Location> {
        // Nothing is gained behind a proxy, or if the controllers share a machine.
        if self.links.dialer.proxy_url().is_some() {
            return None;
        }
        let ip = lookup_host(address).await.ok()?.map(|it| it.ip()).find(|it| !it.is_loopback())?;
        let request: proto::BlobRequest = Request::Missing { scope, hashes: Vec::new() }.to_proto();
        let response = self.links.call(address, request.encode_to_vec().into(), None).await;
        // Only a bucket has a preferred size of writes, and all of its data passes through the leader.
        matches!(response, Ok(Response::Missing { put_bytes: 0, .. })).then(|| {
            if UdpSocket::bind((ip, 0)).is_ok() {
                Location::ThisMachine
            } else {
                Location::OtherMachine
            }
        })
    }
}
