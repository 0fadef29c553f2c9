//! Routes each client call to the controller that must handle it. A call for the leader is retried until there is one, so
//! clients see a leader change as a slow response instead of an error.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::future::join_all;
use parking_lot::Mutex;
use rand::RngExt;
use tokio::{sync::watch, time::Instant};

use crate::raft::{Leadership, NodeId, Raft};
use crate::{
    calls::{local::LocalApi, replica::unavailable},
    history::{events, usage, utilization},
    monitoring::spans,
};
use drigs_client::api::SharedHandler;
use drigs_client::api::services::ServiceList;
use drigs_client::api::{
    ActRequest, Answer, Api, ApiError, Call, CallInfo, CallKind, Consistency, ErrorKind,
    EventFilter, EventPage, Handler, MAX_PAGE_SIZE, Reply, Routing, UsageFilter, UsageReport,
    UtilizationFilter, UtilizationReport, new_key, write_key,
};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
};
use drigs_client::telemetry::traces::traces;

/// The API that this controller serves to clients. Most calls go straight to [`Forwarder`]; a few need extra work, such as
/// merging results from all controllers.
#[derive(Clone, Debug)]
pub struct Router(Arc<Forwarder>);

/// Runs each API call on this controller or forwards it to the leader, according to the call's routing rule.
#[derive(Debug)]
struct Forwarder {
    local: Arc<LocalApi>,
    raft: Raft,
    token: Option<String>,
    connector: Connector,
    /// Cached clients for calling other controllers. Each client has a fixed timeout, so the key is the address and the timeout.
    clients: Mutex<BTreeMap<(String, Duration), Client>>,
}

/// Time allowed for finding a leader. It is shorter than the client's timeout, so that the client gets an error with the cause
/// instead of timing out.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a call waits for a leader when this controller has not heard from one recently. It is short, so that even clients
/// with short deadlines get a "no leader" error instead of timing out.
const LEADERLESS_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout of one try to forward a call to the leader.
const TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait of a long poll that a follower forwards to the leader. It is short enough for the leader to reply before the
/// follower's call times out, which would make the leader seem unresponsive.
const MAX_FORWARDED_POLL: Duration = Duration::from_millis(2500);
/// Timeout for fetching data that each controller keeps locally, such as audit records and GPU measurements.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

impl Handler for Router {
    fn handle(&self, call: Call) -> Answer<Reply> {
        let this = self.clone();
        match call {
            Call::Submit { .. } | Call::SubmitBatch { .. } => self.submit_traced(call),
            Call::ActOnJob { request } => self.act_with_key(request),
            Call::Wait { jobs, timeout } => {
                self.0.handle(Call::Wait { jobs, timeout: timeout.min(MAX_FORWARDED_POLL) })
            }
            Call::GetUsage { filter, consistency: Consistency::Linearizable } => {
                Box::pin(async move { this.gather_usage(filter).await.map(Reply::GetUsage) })
            }
            Call::GetEvents { filter, consistency: Consistency::Linearizable } => {
                Box::pin(async move { this.gather_events(filter).await.map(Reply::GetEvents) })
            }
            Call::GetUtilization { filter, consistency: Consistency::Linearizable } => Box::pin(
                async move { this.gather_utilization(filter).await.map(Reply::GetUtilization) },
            ),
            Call::ListServices { consistency: Consistency::Linearizable } => {
                Box::pin(async move { this.gather_services().await.map(Reply::ListServices) })
            }
            call => self.0.handle(call),
        }
    }

    fn member_addresses(&self) -> Vec<String> {
        self.0.local.members()
    }
}

impl Router {
    pub fn new(local: Arc<LocalApi>, token: Option<String>, connector: Connector) -> Self {
        let raft = local.replica.raft.clone();
        Router(Arc::new(Forwarder { local, raft, token, connector, clients: Mutex::default() }))
    }

    fn submit_traced(&self, call: Call) -> Answer<Reply> {
        let reply = self.0.handle(call);
        let Some(traces) = traces() else { return reply };
        let (raft, began) = (self.0.raft.clone(), SystemTime::now());
        Box::pin(async move {
            let reply = reply.await?;
            let jobs = match &reply {
                Reply::Submit(submitted) => Vec::from_iter(submitted.job_id),
                Reply::SubmitBatch(all) => {
                    all.iter().flatten().filter_map(|it| it.job_id).collect()
                }
                _ => Vec::new(),
            };
            for job in jobs {
                spans::submitted(traces, &raft, job, began);
            }
            Ok(reply)
        })
    }

    /// Routes a request to act on a job, such as cancelling it. First adds an idempotency key if there is none, so that a
    /// retry cannot apply the action twice.
    fn act_with_key(&self, mut request: ActRequest) -> Answer<Reply> {
        request.key.get_or_insert_with(new_key);
        self.0.handle(Call::ActOnJob { request })
    }

    /// Gets the usage report from the leader, then adds the GPU utilization that the other controllers measured while they led.
    async fn gather_usage(&self, filter: UsageFilter) -> Result<UsageReport, ApiError> {
        let mut report = self.0.usage(filter.clone(), Consistency::Linearizable).await?;
        let filter = UsageFilter { limit: MAX_PAGE_SIZE, ..filter };
        let call = Call::GetUsage { filter, consistency: Consistency::Stale };
        for (id, reply) in self.0.broadcast(&call, report.answered_by).await {
            match reply {
                Some(Reply::GetUsage(other)) => usage::add_others(&mut report, other),
                _ => report.unheard.push(id),
            }
        }
        Ok(report)
    }

    /// Combines the utilization samples of all controllers that respond.
    async fn gather_utilization(
        &self,
        filter: UtilizationFilter,
    ) -> Result<UtilizationReport, ApiError> {
        let mut collector = utilization::Collector::new(filter, &self.0.local.replica.clock)?;
        let mut unreachable = Vec::new();
        let call = Call::GetUtilization { filter, consistency: Consistency::Stale };
        // No controller has the id 0, so all are asked.
        for (id, reply) in self.0.broadcast(&call, 0).await {
            match reply {
                Some(Reply::GetUtilization(other)) => collector.merge(other.points),
                _ => unreachable.push(id),
            }
        }
        Ok(collector.finish(unreachable))
    }

    /// Lists the services, with the gateways of all controllers that respond.
    async fn gather_services(&self) -> Result<ServiceList, ApiError> {
        let services = self.0.services(Consistency::Linearizable).await?.services;
        let call = Call::ListServices { consistency: Consistency::Stale };
        let mut gateways = Vec::new();
        // No controller has the id 0, so all are asked.
        for (_, reply) in self.0.broadcast(&call, 0).await {
            if let Some(Reply::ListServices(list)) = reply {
                gateways.extend(list.gateways);
            }
        }
        gateways.dedup();
        Ok(ServiceList { gateways, services })
    }

    /// Reads cluster events from the leader, or locally if there is no leader, and adds every controller's audit records. Gaps in
    /// the events are filled from the other controllers.
    async fn gather_events(&self, filter: EventFilter) -> Result<EventPage, ApiError> {
        let poll =
            EventFilter { patience: filter.patience.min(MAX_FORWARDED_POLL), ..filter.clone() };
        let mut page = match self.0.events(poll, Consistency::Linearizable).await {
            Err(error) if error.kind == ErrorKind::Unavailable => {
                self.0.events(filter.clone(), Consistency::Stale).await?
            }
            result => result?,
        };
        let limit = filter.after.is_none().then_some(filter.limit as usize);
        let gap_after = filter.after.clone().filter(|_| events::has_gap(&page));
        let own = limit.is_none() && gap_after.is_none();
        let filter = EventFilter { own, patience: Duration::ZERO, ..filter };
        let call = Call::GetEvents { filter, consistency: Consistency::Stale };
        let replies = self.0.broadcast(&call, page.answered_by).await.into_iter();
        let others = replies.filter_map(|(id, reply)| match reply {
            Some(Reply::GetEvents(other)) => Some((id, other)),
            _ => None,
        });
        let others: Vec<_> = others.collect();
        if let Some(after) = gap_after {
            events::fill_gap(&mut page, &after, &others);
        }
        events::merge(&mut page, others, limit, self.0.local.replica.clock.confirmed_now());
        Ok(page)
    }
}

impl SharedHandler for Forwarder {
    fn handle_shared(self: Arc<Self>, call: Call) -> Answer<Reply> {
        let (this, info) = (self, call.info());
        match info.routing {
            Routing::Local if info.is_write() => this.local.handle(call),
            // An HTTP request can read before it writes, and its key belongs to that write.
            Routing::Local => {
                Box::pin(write_key::scope(None, async move { this.local.handle(call).await }))
            }
            Routing::Leader => Box::pin(async move { this.forward(&call, &info).await }),
            Routing::PreferLeader => Box::pin(async move {
                if this.raft.living_leader().await.is_some() {
                    match this.forward(&call, &info).await {
                        Err(error) if error.kind == ErrorKind::Unavailable => {}
                        result => return result,
                    }
                }
                write_key::scope(None, async { this.local.handle(call).await }).await
            }),
        }
    }
}

impl Forwarder {
    /// Has the leader handle `call`. An idempotent call is retried across leader changes until [`LEADER_TIMEOUT`].
    async fn forward(&self, call: &Call, info: &CallInfo) -> Result<Reply, ApiError> {
        let idempotent = info.idempotent;
        // The retries here also need a key, if the client sent none.
        let key = info.is_write().then(|| write_key::take().unwrap_or_else(write_key::unordered));
        let mut leadership = self.raft.leadership();
        if !idempotent {
            // There is only one try, so wait for a leader first. If none appears, the try reports that.
            let elected = leadership.wait_for(|now| now.leader_address.is_some());
            let _ = tokio::time::timeout(LEADER_TIMEOUT, elected).await;
        }
        let began = Instant::now();
        let deadline = began + LEADER_TIMEOUT;
        loop {
            let error =
                match write_key::scope(key, self.try_leader(call, &mut leadership, deadline)).await
                {
                    Err(error) if error.is_superseded() => return Err(error),
                    Err(error) if idempotent && error.kind == ErrorKind::Unavailable => error,
                    result => return result,
                };
            if self.raft.living_leader().await.is_none() && began.elapsed() >= LEADERLESS_TIMEOUT {
                // A leader without a quorum has already given the more precise error.
                return Err(if leadership.borrow().is_me { error } else { self.no_leader() });
            }
            if Instant::now() >= deadline {
                return Err(error);
            }
            let backoff = Duration::from_millis(rand::rng().random_range(5..30));
            // A leader change ends the backoff early. The channel closes when this replica stops.
            if let Ok(Err(_)) = tokio::time::timeout(backoff, leadership.changed()).await {
                return Err(error);
            }
        }
    }

    async fn try_leader(
        &self,
        call: &Call,
        leadership: &mut watch::Receiver<Leadership>,
        deadline: Instant,
    ) -> Result<Reply, ApiError> {
        let now = leadership.borrow_and_update().clone();
        if now.is_me {
            return self.local.handle(call.clone()).await;
        }
        let address = now.leader_address.ok_or_else(|| self.no_leader())?;
        let deadline = match call.method().kind() {
            CallKind::Unary => deadline,
            CallKind::Slow | CallKind::LongPoll | CallKind::Stream => deadline + TRY_TIMEOUT,
        };
        let reply = self.client(&address, TRY_TIMEOUT)?.handle(call.clone());
        let message = tokio::select! {
            result = tokio::time::timeout_at(deadline, reply) => match result {
                Ok(result) => return result,
                Err(_) => format!("the leader at {address} does not answer"),
            },
            () = deposed(leadership, &address) => format!("the controller at {address} lost its leadership before it answered the forwarded request"),
        };
        Err(unavailable(message))
    }

    /// Sends a call to all controllers other than the one with id `except`. A controller that fails or is too slow yields `None`.
    async fn broadcast(&self, call: &Call, except: NodeId) -> Vec<(NodeId, Option<Reply>)> {
        let mut members = self.raft.members().borrow().clone();
        members.remove(&except);
        let send = |(id, address): (NodeId, String)| async move {
            let reply = match id == self.raft.id() {
                true => Ok(self.local.handle(call.clone())),
                false => self.client(&address, PEER_TIMEOUT).map(|it| it.handle(call.clone())),
            };
            (id, async { reply?.await }.await.ok())
        };
        join_all(members.into_iter().map(send)).await
    }

    fn client(&self, address: &str, deadline: Duration) -> Result<Client, ApiError> {
        let mut clients = self.clients.lock();
        let key = (address.to_owned(), deadline);
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }
        // Keep only the current leader's connection, and the other connections only to current members.
        let members = self.local.members();
        let is_old_leader = |known: Duration| known == TRY_TIMEOUT && deadline == TRY_TIMEOUT;
        clients.retain(|(address, known), _| members.contains(address) && !is_old_leader(*known));
        let config =
            ClientConfig { controllers: vec![key.0.clone()], token: self.token.clone(), deadline };
        let client = Client::forwarding(self.connector.clone(), config)?;
        Ok(clients.entry(key).or_insert(client).clone())
    }

    fn no_leader(&self) -> ApiError {
        match self.raft.bootstrap_blocker() {
            Some(cause) => {
                unavailable(format!("this controller has not joined a cluster yet: {cause}"))
            }
            None => self.raft.why_leaderless(),
        }
    }
}

/// Waits until the controller at `address` is no longer the leader. This lets a forwarded call give up on a partitioned leader,
/// which sends neither a response nor an error.
async fn deposed(leadership: &mut watch::Receiver<Leadership>, address: &str) {
    let other = |now: &Leadership| now.leader_address.as_deref() != Some(address);
    if leadership.wait_for(other).await.is_err() {
        // This controller is shutting down.
        std::future::pending().await
    }
}
