//! Tracks connected workers and pending *offers*. An offer asks a worker to connect back to this controller for one stream.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use futures::{StreamExt as _, stream::BoxStream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use crate::auth::principal::Principal;
use drigs_client::api::{
    ApiError, ErrorKind,
    stream::{Duplex, StreamRequest},
};
use drigs_client::rpc::stream::Offer;

/// The workers that are connected to this controller and waiting for requests to open streams. Clones share the registry.
#[derive(Clone, Default)]
pub struct Listeners(Arc<Mutex<Registry>>);

/// A worker's answer to a stream request: the client's end of the stream and the worker's identity, or an error.
type Accepted = Result<(Duplex, Principal), ApiError>;

#[derive(Default)]
struct Registry {
    /// Each worker's connections, oldest first. A worker that knows this controller by several addresses has one for each.
    workers: BTreeMap<Uuid, VecDeque<mpsc::Sender<Offer>>>,
    pending: BTreeMap<u64, (Uuid, oneshot::Sender<Accepted>)>,
    /// The IDs that this controller has issued for its requests to workers to open a stream. The first ID is random, so that
    /// different controllers do not issue the same IDs.
    issued: std::ops::Range<u64>,
}

/// Removes a worker's connection from the registry when dropped.
struct Subscription {
    listeners: Listeners,
    worker: Uuid,
    offers: ReceiverStream<Offer>,
}

/// A stream request that a worker has not answered yet. Dropping it withdraws the request.
struct PendingOffer<'a> {
    listeners: &'a Listeners,
    id: u64,
}

const MAX_CONNECTIONS_PER_WORKER: usize = 8;
const QUEUED_OFFERS: usize = 16;

impl Listeners {
    /// Registers a connection of `worker`, and returns the offers (requests to open a stream) to send on it.
    pub fn subscribe(&self, worker: Uuid) -> BoxStream<'static, Offer> {
        let (sender, receiver) = mpsc::channel(QUEUED_OFFERS);
        let mut registry = self.0.lock();
        let connections = registry.workers.entry(worker).or_default();
        if connections.len() == MAX_CONNECTIONS_PER_WORKER {
            connections.pop_front();
        }
        connections.push_back(sender);
        let subscription =
            Subscription { listeners: self.clone(), worker, offers: receiver.into() };
        let next = |mut it: Subscription| async { Some((it.offers.next().await?, it)) };
        futures::stream::unfold(subscription, next).boxed()
    }

    /// Asks `worker` to open a stream, and waits for its answer. Returns `None` if the worker is not connected, or disconnects.
    pub async fn offer(
        &self,
        worker: Uuid,
        request: StreamRequest,
        owner: Option<String>,
    ) -> Option<Accepted> {
        let (sender, answer) = oneshot::channel();
        let (connection, pending) = {
            let mut registry = self.0.lock();
            let connection = registry.workers.get(&worker)?.back()?.clone();
            let id = registry.next_id();
            registry.pending.insert(id, (worker, sender));
            (connection, PendingOffer { listeners: self, id })
        };
        connection.send(Offer { id: pending.id, request, owner }).await.ok()?;
        tokio::select! {
            biased;
            answer = answer => answer.ok(),
            () = connection.closed() => None,
        }
    }

    /// Gives the stream that a worker opened, or the worker's error, to the client that waits for stream request `id`.
    ///
    /// # Errors
    /// `Denied` if the request was sent to another worker, `Conflict` if it was cancelled, `NotFound` if this controller did not send it.
    pub fn answer(
        &self,
        caller: Principal,
        id: u64,
        answer: Result<Duplex, ApiError>,
    ) -> Result<(), ApiError> {
        let mut registry = self.0.lock();
        if let Some((worker, _)) = registry.pending.get(&id) {
            caller.require_acts_for(*worker)?;
        }
        let kind =
            if registry.issued.contains(&id) { ErrorKind::Conflict } else { ErrorKind::NotFound };
        let not_awaited = || {
            ApiError::new(
                kind,
                "no client is waiting for this stream from the worker; the client may have disconnected",
            )
        };
        let (_, client) = registry.pending.remove(&id).ok_or_else(not_awaited)?;
        client.send(answer.map(|stream| (stream, caller))).map_err(|_| not_awaited())
    }
}

impl Registry {
    fn next_id(&mut self) -> u64 {
        // The first id is chosen on first use, so that the deterministic simulations, which open no streams, use no randomness
        // here.
        if self.issued.is_empty() {
            let first = rand::random::<u64>() / 2;
            self.issued = first..first;
        }
        self.issued.end += 1;
        self.issued.end - 1
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.offers.close();
        let mut registry = self.listeners.0.lock();
        let Some(connections) = registry.workers.get_mut(&self.worker) else { return };
        connections.retain(|connection| !connection.is_closed());
        if connections.is_empty() {
            registry.workers.remove(&self.worker);
        }
    }
}

impl Drop for PendingOffer<'_> {
    fn drop(&mut self) {
        self.listeners.0.lock().pending.remove(&self.id);
    }
}
