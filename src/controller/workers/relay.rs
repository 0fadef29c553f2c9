//! Relays byte streams (for `exec`, `shell`, `cp` and ports) between clients and running attempts. Every controller does this from
//! its own copy of the cluster state, so streams need no leader.

mod directories;
mod limits;
mod listeners;

use std::time::Duration;

use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use self::{
    limits::{Limits, Permit},
    listeners::Listeners,
};
use crate::raft::Raft;
use crate::{
    auth::{admission::Admission, principal::Principal},
    calls::attempts,
};
use drigs_client::api::{
    Answer, ApiError, ErrorKind,
    stream::{Duplex, Monitor, StreamRequest, StreamTarget},
};
use drigs_client::rpc::{
    admit::Credentials,
    dialer::Dialer,
    stream::{Offer, client, server::StreamHandler},
};
use drigs_core::model::{Part, PartStatus, Role, UserName};
use drigs_core::state::State;

/// Relays byte streams between clients and running attempts through this controller. Clones share their state.
#[derive(Clone, derive_more::Debug)]
#[debug("Relay {{ .. }}")]
pub struct Relay {
    raft: Raft,
    admission: Admission,
    /// Connects to the other controllers. `None` if the cluster secret is not a valid HTTP header value.
    peers: Option<Dialer>,
    listeners: Listeners,
    limits: Limits,
}

/// Who asked for a stream.
#[derive(Clone, Copy)]
enum Origin<'a> {
    Client(&'a Principal),
    /// This controller's service gateway, which authorizes requests itself.
    Gateway,
    /// Another controller, which forwards a client's request because it cannot reach the worker itself. It has already authorized
    /// the client.
    Peer,
}

/// Where a stream leads.
struct Destination {
    worker: Uuid,
    owner: UserName,
    /// Whether the worker gets an [`Offer::owner`].
    names_owner: bool,
}

/// Time allowed for a worker to connect back to this controller after it is asked to open a stream.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which the relay checks that the attempt behind an open stream is still running.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After an attempt has ended, its stream is aborted once the worker has sent nothing for this long.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a client to read an attempt's last data after the attempt has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

impl Relay {
    pub fn new(raft: Raft, admission: Admission, peers: Option<Dialer>) -> Relay {
        Relay { raft, admission, peers, listeners: Listeners::default(), limits: Limits::default() }
    }

    /// Opens a stream without authorization, audit or a per-user limit. The caller is responsible for these.
    pub fn connect(&self, request: StreamRequest) -> Answer<Duplex> {
        let this = self.clone();
        Box::pin(async move { this.establish(&request, Origin::Gateway).await })
    }

    /// Opens a stream if `client` owns the job or is an admin, and audits the request. The stream ends when it loses that right.
    pub fn connect_as(&self, client: Principal, request: StreamRequest) -> Answer<Duplex> {
        let this = self.clone();
        Box::pin(async move {
            let result = this.establish(&request, Origin::Client(&client)).await;
            // `port-forward` checks its access by asking for port 0, on which nothing can listen. Only a denial is worth recording.
            let is_denied = result.as_ref().is_err_and(|error| error.kind == ErrorKind::Denied);
            if is_denied || request.target != StreamTarget::Port(0) {
                client.audit(action(&request.target), request.attempt.task.to_string(), &result);
            }
            result
        })
    }

    async fn establish(
        &self,
        request: &StreamRequest,
        origin: Origin<'_>,
    ) -> Result<Duplex, ApiError> {
        let Destination { worker, owner, names_owner } =
            self.authorize(request, origin.client()).await?;
        let client = origin.client();
        let permit =
            self.limits.acquire(client.and_then(Principal::user), worker, &request.target)?;
        let offered = names_owner.then(|| owner.to_string());
        let mut denials = Vec::new();
        if let Some(client) = client {
            let request = request.clone();
            denials.push(client.until_denied(move |it| check_owner(it, &request, &owner)));
        }
        let connecting = async {
            if let Some(answer) = self.listeners.offer(worker, request.clone(), offered).await {
                let (stream, worker) = answer?;
                denials.push(worker.revoked());
                return Ok(Some(stream));
            }
            match origin {
                Origin::Client(_) | Origin::Gateway => self.forward(request).await,
                Origin::Peer => Ok(None),
            }
        };
        let stream = timeout(ANSWER_TIMEOUT, connecting).await.unwrap_or(Ok(None))?;
        let stream = stream.ok_or_else(|| self.raft.read(|state| not_connected(state, worker)))?;
        let (raft, request) = (self.raft.clone(), request.clone());
        drigs_client::spawn(supervise(stream.monitor(), raft, request, denials, permit));
        Ok(stream)
    }

    /// Checks that `client` may connect to the requested attempt.
    async fn authorize(
        &self,
        request: &StreamRequest,
        client: Option<&Principal>,
    ) -> Result<Destination, ApiError> {
        let StreamRequest { attempt: id, node, target } = request;
        let client = client.map(Principal::present).transpose()?;
        if let Some(client) = client.as_ref().filter(|it| !it.is_attempt(*id)) {
            client.require(Role::User, action(target))?;
        }
        let check_owner =
            |owner: &UserName| client.iter().try_for_each(|it| check_owner(it, request, owner));
        let no_node = |nodes: usize| {
            let (job, last) = (id.task.job, nodes.saturating_sub(1));
            let message = format!("job {job} has no node {node}; its last node is {last}");
            ApiError::new(ErrorKind::NotFound, message)
        };
        if target.is_on_disk() {
            let (owner, attempt) = directories::find(&self.raft, *id).await?;
            check_owner(&owner)?;
            let Some(attempt) = attempt else {
                let worker = directories::earlier_worker(&self.raft, *id, *node).await?;
                return Ok(Destination { worker, owner, names_owner: true });
            };
            let part =
                attempt.parts.get(*node as usize).ok_or_else(|| no_node(attempt.parts.len()))?;
            let worker = self.raft.read(|state| directories::worker(state, *id, &attempt, part))?;
            return Ok(Destination {
                worker,
                owner,
                names_owner: part.status != PartStatus::Assigned,
            });
        }
        let attempt = attempts::find(&self.raft, *id).await?;
        check_owner(&attempt.owner)?;
        let worker =
            attempt.workers.get(*node as usize).ok_or_else(|| no_node(attempt.workers.len()))?;
        let worker = worker.ok_or_else(|| attempts::ended(*id))?;
        Ok(Destination { worker, owner: attempt.owner, names_owner: false })
    }

    /// Opens the stream through another controller. Returns `None` if none of them can reach the worker.
    async fn forward(&self, request: &StreamRequest) -> Result<Option<Duplex>, ApiError> {
        let Some(peers) = self.peers.clone() else { return Ok(None) };
        let mut members = self.raft.members().borrow().clone();
        members.remove(&self.raft.id());
        peers.set_members(members.into_values().collect());
        match client::forward(peers, request.clone()).await {
            Err(error) if error.kind == ErrorKind::Unavailable => Ok(None),
            result => result.map(Some),
        }
    }
}

impl<'a> Origin<'a> {
    fn client(self) -> Option<&'a Principal> {
        match self {
            Origin::Client(client) => Some(client),
            Origin::Gateway | Origin::Peer => None,
        }
    }
}

#[tonic::async_trait]
impl StreamHandler for Relay {
    type Principal = Principal;

    async fn admit_client(&self, credentials: Credentials) -> Result<Principal, ApiError> {
        let client = self.admission.authenticate(&credentials).await?;
        client.caller()?;
        Ok(client)
    }

    /// Authenticates a worker that connects to relay a stream. No rate limit applies, because a worker opens streams only when
    /// clients ask for them, and so cannot control their rate.
    async fn admit_worker(&self, credentials: Credentials) -> Result<Principal, ApiError> {
        let worker = self.admission.authenticate_unmetered(&credentials).await?;
        worker.require_worker()?;
        Ok(worker)
    }

    async fn open(
        &self,
        client: Principal,
        request: StreamRequest,
        forwarded: bool,
    ) -> Result<Duplex, ApiError> {
        match (forwarded, client.is_cluster()) {
            (false, _) => self.connect_as(client, request).await,
            (true, true) => self.establish(&request, Origin::Peer).await,
            (true, false) => Err(drigs_client::rpc::auth::invalid_token()),
        }
    }

    fn listen(
        &self,
        caller: Principal,
        worker: Uuid,
        cluster_id: &str,
    ) -> Result<BoxStream<'static, Offer>, ApiError> {
        caller.require_acts_for(worker)?;
        // In another cluster, or another restore of this one, the same attempt id can belong to another user.
        if cluster_id != self.raft.cluster_id() {
            let message = "the worker has joined a different cluster than this controller's";
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        Ok(self.listeners.subscribe(worker).take_until(caller.revoked()).boxed())
    }

    fn answer(
        &self,
        caller: Principal,
        id: u64,
        answer: Result<Duplex, ApiError>,
    ) -> Result<(), ApiError> {
        self.listeners.answer(caller, id, answer)
    }
}

fn check_owner(
    client: &Principal,
    request: &StreamRequest,
    owner: &UserName,
) -> Result<(), ApiError> {
    // A job can always reach its own nodes, so that its steps keep working when its owner's tokens expire.
    if client.is_attempt(request.attempt) {
        return Ok(());
    }
    client.require_owner(owner, action(&request.target))
}

/// Watches an open stream, and aborts it when the client or the worker loses its right to it or, unless it copies files, when the task
/// stops running. The stream counts against the limit on open streams until this function returns.
async fn supervise(
    stream: Monitor,
    raft: Raft,
    request: StreamRequest,
    denials: Vec<BoxFuture<'static, ApiError>>,
    _permit: Permit,
) {
    let mut revoked = FuturesUnordered::from_iter(denials);
    let is_live = |state: &State| {
        let attempt = state.live_attempt(request.attempt);
        attempt.and_then(|it| it.parts.get(request.node as usize)).is_some_and(Part::is_live)
    };
    let ended = async {
        while raft.read(is_live) {
            sleep(CHECK_INTERVAL).await;
        }
        let _ = timeout(DRAIN_TIMEOUT, until_idle(&stream)).await;
    };
    tokio::select! {
        () = stream.released() => return,
        Some(error) = revoked.next() => stream.abort(error),
        () = ended, if !request.target.is_on_disk() => stream.abort(attempts::ended(request.attempt)),
    }
    stream.released().await;
}

async fn until_idle(stream: &Monitor) {
    loop {
        let before = stream.idle_position();
        sleep(DRAIN_IDLE_TIMEOUT).await;
        if before.is_some() && before == stream.idle_position() {
            return;
        }
    }
}

/// Returns the action name under which a stream request appears in permission errors and audit records.
fn action(target: &StreamTarget) -> &'static str {
    match target {
        StreamTarget::Port(_) => "connect to ports of jobs",
        StreamTarget::Exec | StreamTarget::Stdio => "run commands in jobs",
        StreamTarget::Files(_) | StreamTarget::Output(_) => "read files of jobs",
    }
}

/// Explains why no controller could get a stream from `worker`.
fn not_connected(state: &State, worker: Uuid) -> ApiError {
    let (kind, message) = match state.worker_of(worker) {
        Some((_, worker)) => (
            ErrorKind::Unavailable,
            format!("the job's worker {} is not responding; see `drigs workers`", worker.name),
        ),
        None => (ErrorKind::Conflict, "the job's worker was removed".to_owned()),
    };
    ApiError::new(kind, message)
}
