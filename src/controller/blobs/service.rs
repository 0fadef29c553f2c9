//! Authorizes and dispatches blob requests from users, workers and other controllers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{FutureExt as _, future::join_all};
use tokio::{sync::OwnedRwLockWriteGuard, time::timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    boards::Boards,
    config::StorageConfig,
    grants::{self, GrantedTrees},
    late,
    maintenance::Maintenance,
    membership::{Handover, voters_after},
    metrics::StorageMetrics,
    node::Node,
    packages::Resolvers,
    peers::Peers,
    quorum::{self, Quorum},
    shared_datasets::SharedDatasets,
    verify::{SubmissionVerifier, Verified, verify, verify_all},
    walk,
};
use crate::raft::NodeId;
use crate::{
    auth::principal::Principal,
    calls::replica::{Replica, invalid, unavailable},
    history::runs,
};
use drigs_client::api::{
    Answer, ApiError, BlobPage, ErrorKind, MemberAction,
    blob::{
        Blobs, ChunkStore, Commit, Exchange, GangRoots, MAX_BATCH_CHUNKS, MAX_CHUNK_SIZE,
        MAX_NOTE_BYTES, MAX_PUT_BYTES, Operation, PeerRequest, Request, Response, Scope,
        StorageStatus, is_full, unsupported,
    },
};
use drigs_client::rpc::{
    account::current_user, blob::PeerClient, connector::Connector, dialer::Dialer,
};
use drigs_core::model::{
    AttemptId, BlobChange, BlobCommit, BlobHash, BlobKey, BlobKind, BlobRef, Dataset, Downloads,
    Epoch, GangCommit, LateUpload, NodeTree, PackageList, Problem, Role, Sort as _, TreeRef,
    UserName, WorkerId,
};
use drigs_core::scheduler::preparation;
use drigs_core::state::{Command, State};

/// A controller's blob storage. The default value, which simulations use, fails every request as unsupported.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Storage({:?})", self.0.as_ref().map(|it| &it.node.config.location))]
pub struct Storage(Option<Arc<Service>>);

struct Service {
    node: Arc<Node>,
    maintenance: Arc<Maintenance>,
    handover: Handover,
    submissions: SubmissionVerifier,
    granted: GrantedTrees,
    shared: SharedDatasets,
    boards: Boards,
    resolvers: Resolvers,
    /// The user who owns an upload if the caller authenticated with the cluster secret and named no user.
    default_user: UserName,
}

/// Maximum number of uploads in a page for a reader. The controller may have to read the listing of each.
const READER_PAGE_SIZE: usize = 128;
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const COLLECT_TIMEOUT: Duration = Duration::from_secs(300);

impl Storage {
    /// Starts blob storage, whose background work runs until `stopping`. `secret` authenticates this controller to the others.
    pub fn start(
        config: Option<StorageConfig>,
        replica: Replica,
        secret: Option<String>,
        connector: Connector,
        metrics: StorageMetrics,
        stopping: &CancellationToken,
    ) -> Storage {
        let Some(config) = config else { return Storage::default() };
        let client = match Dialer::new(connector, Vec::new(), secret.as_deref()) {
            Ok(dialer) => PeerClient::new(dialer),
            Err(error) => {
                tracing::error!(%error, "cannot store job data");
                return Storage::default();
            }
        };
        let peers =
            Peers { replica, client, location: config.location.clone(), commits: Arc::default() };
        let node = Arc::new(Node::new(peers, config, metrics));
        let (maintenance, work) = Maintenance::new(node.clone());
        drigs_client::spawn(stopping.clone().run_until_cancelled_owned(work));
        let service = Service {
            node,
            maintenance,
            handover: Handover::default(),
            submissions: SubmissionVerifier::default(),
            granted: GrantedTrees::default(),
            shared: SharedDatasets::default(),
            boards: Boards::default(),
            resolvers: Resolvers::default(),
            default_user: current_user(),
        };
        Storage(Some(Arc::new(service)))
    }

    /// Returns a handle to blob storage that authorizes each request as the caller `principal`.
    pub fn for_principal(&self, principal: Principal) -> Blobs {
        let this = self.clone();
        Blobs::new(move |request| {
            let (this, principal) = (this.clone(), principal.clone());
            Box::pin(async move { this.service()?.serve_and_warn(&principal, request).await })
        })
    }

    /// If `page` lists the uploads of another user than `caller`, makes it refer to the trees that a reader gets.
    pub(crate) async fn restrict(
        &self,
        page: &mut BlobPage,
        caller: &UserName,
    ) -> Result<(), ApiError> {
        if page.blobs.iter().all(|it| it.blob.owner == *caller) {
            return Ok(());
        }
        if page.blobs.len() > READER_PAGE_SIZE {
            page.blobs.truncate(READER_PAGE_SIZE);
            page.next = page.blobs.last().map(|it| it.key);
        }
        let Service { node, granted, .. } = self.service()?;
        let uploads = Vec::from_iter(page.blobs.iter().map(|it| (it.key, it.blob.clone())));
        for (view, tree) in page.blobs.iter_mut().zip(grants::of_uploads(node, &uploads).await?) {
            granted.restrict(node, tree, &mut view.blob.tree).await?;
        }
        Ok(())
    }

    /// Returns a read-only store of the chunks of `owner`. It performs no permission checks.
    pub fn reader(&self, owner: UserName) -> Arc<dyn ChunkStore> {
        let this = self.clone();
        walk::reader(move |hash| {
            let (node, owner) = (this.service().map(|it| it.node.clone()), owner.clone());
            Box::pin(async move { quorum::read(node?, owner, hash).await })
        })
    }

    /// Like [`Self::reader`], but the store also takes chunks.
    pub(crate) fn writer(&self, owner: UserName) -> Result<Arc<dyn ChunkStore>, ApiError> {
        let node = &self.service()?.node;
        Ok(Arc::new(Quorum::new(node, owner, node.peers.voters())?))
    }

    /// Records the tree `root` under `key`, for an attempt that may have ended. Call it on the leader.
    pub(crate) async fn attach(
        &self,
        key: BlobKey,
        root: BlobHash,
        complete: bool,
    ) -> Result<(), ApiError> {
        self.service()?.attach(key, root, complete).await
    }

    /// Checks on the leader that the files uploaded for a job or a dataset are stored durably and have the size that the client
    /// stated, which may be at most `limit`.
    pub async fn verify(
        &self,
        owner: &UserName,
        tree: TreeRef,
        limit: drigs_core::model::Bytes,
    ) -> Result<Verified, ApiError> {
        let Service { submissions, node, .. } = self.service()?;
        let verified = submissions.verify(node, ((owner.clone(), tree.root), limit)).await?;
        if verified.tree != tree {
            let (actual, stated) = (verified.tree.size.0, tree.size.0);
            return Err(invalid(format!(
                "the uploaded files have {actual} bytes, but the request's HASH:SIZE reference to them says {stated}; use the HASH:SIZE value that the upload returned"
            )));
        }
        Ok(verified)
    }

    /// Copies chunks to the controllers that will vote after a membership change. Hold the returned lock guard until the membership
    /// has changed.
    pub async fn prepare_member_change(
        &self,
        action: &MemberAction,
    ) -> Result<Option<OwnedRwLockWriteGuard<()>>, ApiError> {
        let Some(service) = &self.0 else { return Ok(None) };
        service.handover.prepare(&service.node, &|old| voters_after(old, action)).boxed().await
    }

    /// Like [`Self::prepare_member_change`], for a change to exactly these voters.
    pub async fn prepare_voters(
        &self,
        voters: &std::collections::BTreeSet<u64>,
    ) -> Result<Option<OwnedRwLockWriteGuard<()>>, ApiError> {
        let Some(service) = &self.0 else { return Ok(None) };
        service.handover.prepare(&service.node, &|_| voters.clone()).boxed().await
    }

    /// Returns the status of each controller's copy of the job data. There are no copies if the data is in a bucket.
    pub async fn copies(&self) -> Vec<StorageStatus> {
        let Some(service) = self.0.as_ref().filter(|it| it.node.config.bucket.is_none()) else {
            return Vec::new();
        };
        match service.ask_all(Operation::Status, STATUS_TIMEOUT).await {
            Response::Status { controllers } => controllers,
            _ => Vec::new(),
        }
    }

    /// Returns a problem for each user whose upload recently had no room on this controller.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let Some(Service { node, .. }) = self.0.as_deref() else { return Vec::new() };
        node.peers.replica.raft.read(|state| node.refusals.problems(state))
    }

    /// Handles a request from another controller.
    pub(crate) fn serve_peer(&self, request: PeerRequest) -> Answer<Response> {
        let this = self.clone();
        Box::pin(async move {
            let service = this.service()?;
            check_sender(&service.node.peers, &request)?;
            service.execute(request.operation).await
        })
    }

    fn service(&self) -> Result<&Service, ApiError> {
        self.0.as_deref().ok_or_else(unsupported)
    }
}

impl Service {
    /// Serves `request`, and tells the leader if it finds no room for an attempt's snapshot.
    async fn serve_and_warn(
        &self,
        principal: &Principal,
        request: Request,
    ) -> Result<Response, ApiError> {
        let attempt = match request {
            Request::Missing { scope: Scope::Attempt { attempt, .. }, .. }
            | Request::Put { scope: Scope::Attempt { attempt, .. }, .. }
            | Request::Commit(Commit { attempt, kind: BlobKind::Checkpoint, .. })
            | Request::CommitGang(GangRoots { attempt, kind: BlobKind::Checkpoint, .. }) => {
                Some(attempt)
            }
            _ => None,
        };
        let (result, peers) = (self.serve(principal, request).await, &self.node.peers);
        if let (Some(attempt), Err(error)) = (attempt, &result)
            && is_full(error)
            && peers.replica.raft.read(|it| it.is_news_of_no_room(attempt))
            && let Ok(leader) = peers.leader()
        {
            // If this fails, the next refusal repeats it.
            let _ = self
                .send(leader, Operation::NoRoom { attempt, cause: error.message.clone() })
                .await;
        }
        result
    }

    async fn serve(&self, principal: &Principal, request: Request) -> Result<Response, ApiError> {
        let peers = &self.node.peers;
        let principal = &principal.present()?;
        check_limits(&request)?;
        // A backup, which pauses garbage collection, must also work without a leader.
        if !matches!(request, Request::Pause { .. }) {
            peers.require_floor().await?;
        }
        let ask_leader = |worker: Uuid, operation: Operation| async move {
            principal.require_acts_for(worker)?;
            self.send(peers.leader()?, operation).await
        };
        match request {
            // A worker probes the controllers like this.
            Request::Missing { scope, hashes } if hashes.is_empty() && is_preparation(&scope) => {
                self.owner(principal, scope).await?;
                Ok(Response::Missing { hashes, put_bytes: self.node.put_bytes() })
            }
            Request::Missing { scope, hashes } => {
                let hashes = self.writable(principal, scope).await?.missing(hashes).await?;
                Ok(Response::Missing { hashes, put_bytes: self.node.put_bytes() })
            }
            Request::Put { scope, chunks } => {
                self.writable(principal, scope).await?.put(chunks).await.map(|()| Response::Done)
            }
            Request::Get { scope, hash } => {
                self.read_chunk(principal, scope, hash).boxed().await.map(Response::Chunk)
            }
            Request::Commit(it) => ask_leader(it.worker, Operation::Commit(it)).await,
            Request::CommitPart(it) => ask_leader(it.worker, Operation::CommitPart(it)).await,
            Request::CommitGang(it) => ask_leader(it.worker, Operation::CommitGang(it)).await,
            Request::Exchange(it) => ask_leader(it.worker, Operation::Exchange(it)).await,
            Request::Packages(it) => ask_leader(it.worker, Operation::Packages(it)).await,
            Request::Downloads { worker, attempt } => {
                principal.require_acts_for(worker)?;
                let (worker, ..) = self.assignment(worker, attempt).await?;
                self.downloads(attempt, worker).boxed().await.map(Response::Downloads)
            }
            Request::Status => {
                principal.require(Role::Viewer, "see the storage status")?;
                Ok(self.ask_all(Operation::Status, STATUS_TIMEOUT).await)
            }
            Request::Collect { discard_uploads } => {
                const ACTION: &str = "run garbage collection";
                let allowed = principal.require(Role::Admin, ACTION);
                principal.audit(ACTION, String::new(), &allowed);
                allowed?;
                Ok(self.ask_all(Operation::Collect { discard_uploads }, COLLECT_TIMEOUT).await)
            }
            Request::Pause { id, paused } => {
                principal.require(Role::Admin, "make backups")?;
                self.ask_all(Operation::Pause { id, paused }, STATUS_TIMEOUT).await;
                Ok(Response::Done)
            }
        }
    }

    /// Runs an authorized operation on this controller.
    async fn execute(&self, operation: Operation) -> Result<Response, ApiError> {
        let (node, peers) = (&self.node, &self.node.peers);
        Ok(match operation {
            Operation::Hold { .. } | Operation::Put { .. } | Operation::Get { .. } => {
                quorum::send(node, peers.id(), operation).await?
            }
            Operation::Commit(commit) => self.commit(commit, BlobChange::Commit).boxed().await?,
            Operation::CommitPart(commit) => {
                self.commit(commit, BlobChange::CommitPart).boxed().await?
            }
            Operation::CommitGang(commit) => self.commit_gang(commit).boxed().await?,
            Operation::NoRoom { attempt, cause } => {
                self.propose(BlobChange::NoRoom { attempt, cause }, Vec::new()).boxed().await?
            }
            Operation::Exchange(exchange) => self.exchange(exchange).boxed().await?,
            Operation::Packages(query) => {
                peers.own_term()?;
                let (job, is_early) = (query.attempt.task.job, query.attempt.is_preparation());
                // A preparation checks the datasets that it has filled, so that the job's GPUs do not wait for that.
                let preparer = peers.replica.raft.read(|state| {
                    let worker = state.worker_of(query.worker).filter(|_| is_early)?.0;
                    preparation::permitted(state, job, worker).map(|_| worker)
                });
                let worker = match preparer.filter(|_| query.key.starts_with(Dataset::CONTENTS_KEY))
                {
                    Some(worker) => worker,
                    None => self.assignment(query.worker, query.attempt).await?.0,
                };
                Response::Packages(
                    self.resolvers.answer(&peers.replica, worker, query).boxed().await?,
                )
            }
            Operation::Status => {
                Response::Status { controllers: vec![self.maintenance.status().await] }
            }
            Operation::Collect { discard_uploads } => {
                let error =
                    self.maintenance.collect(discard_uploads).await.err().map(|it| it.message);
                Response::Status {
                    controllers: vec![StorageStatus { error, ..self.maintenance.status().await }],
                }
            }
            Operation::Pause { id, paused } => {
                self.maintenance.pause(id, paused);
                Response::Done
            }
            Operation::ReadIndex => {
                peers.replica.read_barrier().await?;
                Response::LogIndex(peers.replica.raft.read_at(|_| ()).1.index)
            }
            Operation::AdvanceEpoch => {
                Response::LogIndex(peers.advance_epoch_between_commits().await?)
            }
            Operation::CheckLocation => Response::Done,
        })
    }

    async fn commit(
        &self,
        commit: Commit,
        change: fn(BlobCommit) -> BlobChange,
    ) -> Result<Response, ApiError> {
        let Commit { worker, attempt, kind, root, sequence, complete } = commit;
        if kind == BlobKind::Output {
            let node = late::node_of(&self.node, worker, attempt).await?;
            let key = BlobKey::new(kind, attempt, node);
            return self.attach(key, root, complete).await.map(|()| Response::Done);
        }
        let (worker, epoch, owner) = self.assignment(worker, attempt).await?;
        let verified = verify(&self.node, &owner, root).await?;
        let (tree, gc_epoch) = (verified.tree, verified.epoch);
        let commit =
            BlobCommit { attempt, worker, epoch, kind, tree, sequence, complete, gc_epoch };
        self.propose(change(commit), vec![verified]).await
    }

    async fn attach(&self, key: BlobKey, root: BlobHash, complete: bool) -> Result<(), ApiError> {
        let job = runs::job(&self.node.peers.replica.raft, key.job).await?;
        let verified = verify(&self.node, &job.user, root).await?;
        let (tree, gc_epoch, array) = (verified.tree, verified.epoch, job.spec.array.is_some());
        let upload = LateUpload { key, owner: job.user, tree, complete, array, gc_epoch };
        self.propose(BlobChange::Attach(upload), vec![verified]).await.map(drop)
    }

    async fn commit_gang(&self, commit: GangRoots) -> Result<Response, ApiError> {
        let GangRoots { worker, attempt, kind, roots, sequence, is_final } = commit;
        let (worker, epoch, owner) = self.assignment(worker, attempt).await?;
        let hashes = Vec::from_iter(roots.iter().map(|it| it.root));
        let verified = verify_all(&self.node, &owner, &hashes).await?;
        let trees = roots.iter().zip(&verified);
        let trees = trees.map(|(it, verified)| NodeTree { node: it.node, tree: verified.tree });
        let (trees, gc_epoch) = (trees.collect(), verified.first().map_or(0, |it| it.epoch));
        let commit =
            GangCommit { attempt, worker, epoch, kind, trees, sequence, gc_epoch, is_final };
        self.propose(BlobChange::CommitGang(commit), verified).await
    }

    async fn exchange(&self, exchange: Exchange) -> Result<Response, ApiError> {
        let (Exchange { worker, attempt, note }, peers) = (exchange, &self.node.peers);
        peers.own_term()?;
        let (worker, ..) = self.assignment(worker, attempt).await?;
        Ok(Response::Board(peers.replica.raft.read(|state| {
            if let Some((node, _)) =
                state.assigned_node(attempt, worker).filter(|_| !note.is_empty())
            {
                self.boards.post(attempt, node, note);
            }
            self.boards.read(state, attempt, peers.replica.clock.now())
        })))
    }

    /// Proposes the commit of the `verified` trees.
    async fn propose(
        &self,
        change: BlobChange,
        verified: Vec<Verified>,
    ) -> Result<Response, ApiError> {
        let result = self.node.peers.replica.propose(Command::ChangeBlobs(change)).await;
        // The worker does not retry after a conflict, such as an exceeded quota.
        if result.as_ref().err().is_none_or(|error| error.kind == ErrorKind::Conflict) {
            verified.into_iter().for_each(Verified::finish_upload);
        }
        result.map(|_| Response::Done)
    }

    async fn send(&self, to: NodeId, operation: Operation) -> Result<Response, ApiError> {
        match to == self.node.peers.id() {
            true => self.execute(operation).boxed().await,
            false => self.node.peers.send(to, operation).await,
        }
    }

    /// Runs `operation` on every controller, and returns the statuses with which they respond.
    async fn ask_all(&self, operation: Operation, limit: Duration) -> Response {
        let ask = |controller: NodeId| {
            timeout(limit, self.send(controller, operation.clone())).map(move |result| {
                let error = match result {
                    Ok(Ok(Response::Status { controllers })) => return controllers,
                    Ok(Ok(_)) => return Vec::new(),
                    Ok(Err(error)) => error.message,
                    Err(_) => format!("no response within {limit:?}"),
                };
                vec![StorageStatus { controller, error: Some(error), ..StorageStatus::default() }]
            })
        };
        let mut controllers =
            join_all(self.node.peers.members().into_iter().map(ask)).await.concat();
        controllers.order_by_key(|status| status.controller);
        Response::Status { controllers }
    }

    async fn writable(&self, principal: &Principal, scope: Scope) -> Result<Quorum, ApiError> {
        if let Scope::Job(job) = scope {
            return Err(invalid(format!("the stored data of job {job} is read-only")));
        }
        if is_preparation(&scope) {
            return Err(invalid("the data of a waiting job is read-only"));
        }
        if let Scope::Dataset { .. } = scope {
            return Err(invalid("a dataset is read-only"));
        }
        let owner = self.owner(principal, scope).await?;
        Quorum::new(&self.node, owner, self.node.peers.voters())
    }

    async fn downloads(&self, attempt: AttemptId, worker: WorkerId) -> Result<Downloads, ApiError> {
        let (downloads, foreign) = self.node.peers.replica.raft.read(|state| {
            (state.downloads(attempt, worker), copied(state.granted_inputs(attempt.task.job)))
        });
        let keys = Vec::from_iter(foreign.iter().map(|(key, blob)| (key.job, blob.tree)));
        let trees = BTreeMap::from_iter(
            keys.into_iter().zip(grants::of_uploads(&self.node, &foreign).await?),
        );
        let mut downloads = downloads?;
        for input in &mut downloads.inputs {
            if let Some(granted) = trees.get(&(input.job, input.tree)) {
                self.granted.restrict(&self.node, granted.clone(), &mut input.tree).await?;
            }
        }
        Ok(downloads)
    }

    /// Reads a chunk of the scope's [owner](Self::owner), or of a job or dataset that another user has let the caller, or the caller's
    /// job, read.
    async fn read_chunk(
        &self,
        principal: &Principal,
        scope: Scope,
        hash: BlobHash,
    ) -> Result<bytes::Bytes, ApiError> {
        let (node, raft) = (&self.node, &self.node.peers.replica.raft);
        let mut owner = self.owner(principal, scope.clone()).await;
        let trees = match (scope, &owner) {
            (Scope::Attempt { attempt, .. }, Ok(_)) => {
                let uploads = raft.read(|state| copied(state.granted_inputs(attempt.task.job)));
                grants::of_uploads(node, &uploads).await?
            }
            (Scope::Output { attempt, .. }, Ok(_)) => {
                let key = BlobKey::files(attempt.task.job);
                let upload = self.look_up(|it| it.blobs.get(&key).cloned()).await?;
                owner = Err(ApiError::new(ErrorKind::Denied, "only the job's upload can be read"));
                Vec::from_iter(upload.map(|it| ((it.owner, it.tree.root), Default::default())))
            }
            (Scope::Job(job), Err(error)) if error.kind == ErrorKind::Denied => {
                let user = principal.caller()?.user().ok_or_else(|| error.clone())?;
                // A stale copy could lack a grant, a revocation or the latest upload.
                node.peers.catch_up().boxed().await?;
                let uploads = raft.read(|state| copied(state.granted_trees(job, user)));
                grants::of_uploads(node, &uploads).await?
            }
            (Scope::User(Some(named)), Ok(caller)) if named != *caller => {
                node.peers.catch_up().boxed().await?;
                let shared = self.shared.trees(node, &named, hash).await?;
                shared.into_iter().map(|it| (it, Default::default())).collect()
            }
            _ => Vec::new(),
        };
        match self.granted.read(node, trees, hash).await? {
            Some(chunk) => Ok(chunk),
            None => quorum::read(node.clone(), owner?, hash).await,
        }
    }

    /// Returns the user whose stored data a request addresses, directly or through a job. Fails if the caller may not access that
    /// data.
    async fn owner(&self, principal: &Principal, scope: Scope) -> Result<UserName, ApiError> {
        match scope {
            Scope::User(named) => {
                principal.require(Role::User, "transfer files")?;
                let user =
                    principal.caller()?.restricted_to().or(named.as_ref()).or(principal.user());
                Ok(user.unwrap_or(&self.default_user).clone())
            }
            Scope::Job(job) => {
                let owner = self
                    .look_up(|state| match state.jobs.get(&job) {
                        Some(job) => Some(job.user.clone()),
                        None => Some(state.blobs_of(job, None).next()?.1.owner.clone()),
                    })
                    .await?;
                let owner = owner.ok_or_else(|| {
                    ApiError::new(ErrorKind::NotFound, format!("job {job} has no stored data"))
                })?;
                principal.require_owner(&owner, "read the job data")?;
                Ok(owner)
            }
            Scope::Attempt { worker, attempt } | Scope::Dataset { worker, attempt, .. }
                if attempt.is_preparation() =>
            {
                principal.require_acts_for(worker)?;
                let dataset =
                    if let Scope::Dataset { index, .. } = scope { Some(index) } else { None };
                let found = self.look_up(|state| {
                    let job = preparation::permitted(
                        state,
                        attempt.task.job,
                        state.worker_of(worker)?.0,
                    )?;
                    let Some(index) = dataset else { return Some(job.user.clone()) };
                    let used = preparation::stored_datasets(&job.spec).nth(index as usize)?;
                    Some(used.resolved.as_ref()?.id.owner.clone())
                });
                found.await?.ok_or_else(|| {
                    ApiError::new(
                        ErrorKind::Denied,
                        format!("job {} does not wait for this worker", attempt.task.job),
                    )
                })
            }
            Scope::Attempt { worker, attempt } => {
                principal.require_acts_for(worker)?;
                Ok(self.assignment(worker, attempt).await?.2)
            }
            Scope::Output { worker, attempt } => {
                principal.require_acts_for(worker)?;
                late::node_of(&self.node, worker, attempt).boxed().await?;
                Ok(runs::job(&self.node.peers.replica.raft, attempt.task.job).boxed().await?.user)
            }
            Scope::Dataset { worker, attempt, index } => {
                principal.require_acts_for(worker)?;
                self.assignment(worker, attempt).await?;
                let owner = self.node.peers.replica.raft.read(|state| {
                    let uses = &state.jobs.get(&attempt.task.job)?.spec.project().datasets;
                    let dataset = uses.get(index as usize)?.resolved.as_ref()?;
                    dataset.tree().map(|_| dataset.id.owner.clone())
                });
                owner.ok_or_else(|| invalid(format!("the job has no stored dataset {index}")))
            }
        }
    }

    /// Checks that an attempt is assigned to the given worker. Returns the worker's ID, the worker's
    /// [epoch](drigs_core::model::Epoch), and the user who owns the job.
    async fn assignment(
        &self,
        worker: Uuid,
        attempt: AttemptId,
    ) -> Result<(WorkerId, Epoch, UserName), ApiError> {
        let found = self.look_up(|state| {
            let (id, row) = state.worker_of(worker)?;
            Some((id, row.epoch, state.assigned_node(attempt, id)?.1.user.clone()))
        });
        found.await?.ok_or_else(|| {
            ApiError::new(
                ErrorKind::Denied,
                format!("attempt {attempt} has ended or is not assigned to this worker"),
            )
        })
    }

    /// Runs a lookup on this controller's copy of the cluster state. If it finds nothing, catches up with the leader and tries
    /// again, so that `None` is never a stale result.
    async fn look_up<T>(&self, find: impl Fn(&State) -> Option<T>) -> Result<Option<T>, ApiError> {
        let peers = &self.node.peers;
        if let Some(found) = peers.replica.raft.read(&find) {
            return Ok(Some(found));
        }
        peers.catch_up().boxed().await?;
        Ok(peers.replica.raft.read(find))
    }
}

fn copied(uploads: Vec<(&BlobKey, &BlobRef)>) -> Vec<(BlobKey, BlobRef)> {
    uploads.into_iter().map(|(key, blob)| (*key, blob.clone())).collect()
}

fn is_preparation(scope: &Scope) -> bool {
    matches!(scope, Scope::Attempt { attempt, .. } if attempt.is_preparation())
}

fn check_limits(request: &Request) -> Result<(), ApiError> {
    let fits = match request {
        Request::Missing { hashes, .. } => hashes.len() <= MAX_BATCH_CHUNKS,
        Request::Put { chunks, .. } => {
            chunks.len() <= MAX_BATCH_CHUNKS
                && chunks.iter().all(|chunk| (1..=MAX_CHUNK_SIZE).contains(&chunk.len()))
                && chunks.iter().map(bytes::Bytes::len).sum::<usize>() <= MAX_PUT_BYTES
        }
        Request::Exchange(exchange) => exchange.note.len() <= MAX_NOTE_BYTES,
        Request::Packages(query) => {
            query.key.len() + query.proposal.as_ref().map_or(0, PackageList::size)
                <= PackageList::MAX_BYTES
        }
        Request::CommitGang(commit) => commit.roots.len() <= MAX_BATCH_CHUNKS,
        _ => true,
    };
    fits.then_some(()).ok_or_else(|| {
        invalid(format!(
            "the storage request is outside the limits: a request may have {MAX_BATCH_CHUNKS} chunks of 1 to {MAX_CHUNK_SIZE} bytes each, and {MAX_PUT_BYTES} bytes in all"
        ))
    })
}

/// Rejects a peer's request if it is addressed to another controller or cluster, or if it is a write and the peer's `--storage`
/// setting differs from this controller's.
fn check_sender(peers: &Peers, request: &PeerRequest) -> Result<(), ApiError> {
    let PeerRequest { cluster_id, to, location, operation } = request;
    if *to != peers.id() || *cluster_id != peers.replica.raft.cluster_id() {
        return Err(unavailable(format!(
            "the process at the address of controller {to} has a different controller ID or belongs to another cluster"
        )));
    }
    let must_agree = matches!(
        operation,
        Operation::Hold { .. } | Operation::Put { .. } | Operation::CheckLocation
    );
    if must_agree && *location != peers.location {
        return Err(unavailable(format!(
            "the controllers disagree: controller {to} has --storage {}, and another has {location}; use the same value on every controller",
            peers.location
        )));
    }
    Ok(())
}
