//! The gRPC client. It uses any controller that responds, and fails over to the others until the deadline.

mod log_reader;
mod retry;
mod route;
mod sender;

use std::{
    fmt,
    future::Future,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::StreamExt as _;
use prost::Message;
use tonic::{Request, Response, Status};

use self::{
    log_reader::LogReader,
    retry::Retries,
    route::{Route, Stub},
    sender::Sender,
};
use crate::model::{Explanation, JobId, Queue, RuleChange, Rules, TokenChange};
use crate::rpc::{
    api::{
        ActRequest, Acted, Answer, Api, ApiError, BackupStream, ClusterView, Consistency,
        ErrorKind, EventFilter, EventPage, GpuView, JobDetail, JobFilter, JobPage, LogRequest,
        LogStream, MemberAction, QueueView, StatusView, SubmitRequest, Submitted, TargetRef,
        TaskFilter, TaskPage, TokenView, UsageFilter, UsageReport, WaitAnswer, WorkerAction,
        WorkerView,
    },
    connector::Connector,
    convert::{self, Malformed},
    proto,
    transport::{self, MESSAGE_LIMIT},
};

#[derive(Clone)]
pub struct ClientConfig {
    /// Controller addresses as `host:port`. A name may have several addresses, and is resolved again at each reconnect.
    pub controllers: Vec<String>,
    pub token: Option<String>,
    /// Total time allowed for a call, including all retries.
    pub deadline: Duration,
}

/// A client of the cluster. Clones share one connection, and hundreds of tasks may use it concurrently.
#[derive(Clone)]
pub struct Client {
    asker: Arc<Sender>,
}

/// Extra time for a membership change, during which the leader probes other controllers.
const A_CHANGE_OF_MEMBERS: Duration = Duration::from_secs(4);

impl ClientConfig {
    pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
}

impl Client {
    /// Creates a client. It connects on the first call.
    ///
    /// # Errors
    /// `Invalid` if no controller is given, an address is not `host:port`, or the token is not a valid header value.
    pub fn new(config: ClientConfig) -> Result<Client, ApiError> {
        Client::with(config, Connector::Tcp, false)
    }

    /// Like [`Client::new`], with a TLS or simulated connector.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn over(connector: Connector, config: ClientConfig) -> Result<Client, ApiError> {
        Client::with(config, connector, false)
    }

    /// Creates a client with which a controller forwards calls. The receiver never forwards them again. Each call is tried once,
    /// because the forwarding controller knows best where to retry.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn forwarding(connector: Connector, config: ClientConfig) -> Result<Client, ApiError> {
        Client::with(config, connector, true)
    }

    fn with(
        config: ClientConfig,
        connector: Connector,
        forwarding: bool,
    ) -> Result<Client, ApiError> {
        let ClientConfig { controllers, token, deadline } = config;
        let bearer = token.as_deref().map(transport::bearer).transpose()?;
        let route = Route::new(controllers, connector)?;
        let listener = Mutex::new(None);
        Ok(Client { asker: Arc::new(Sender { route, bearer, deadline, forwarding, listener }) })
    }

    /// Registers a callback that runs once, with the remaining time, when a call has had no response for two seconds.
    pub fn on_slow_call(&self, callback: impl FnOnce(Duration) + Send + 'static) {
        *self.asker.listener() = Some(Box::new(callback));
    }

    /// Asks until there is an answer; the question and the answer are translated on the way.
    fn ask<M, Q, P, A, F>(
        &self,
        question: M,
        method: impl Fn(Stub, Request<Q>) -> F + Send + Sync + 'static,
    ) -> Answer<A>
    where
        Q: From<M> + Message + Clone + Send + Sync + 'static,
        P: Send + 'static,
        A: TryFrom<P, Error = Malformed> + Send + 'static,
        F: Future<Output = Result<Response<P>, Status>> + Send + 'static,
    {
        let asker = self.asker.clone();
        let question = Q::from(question);
        Box::pin(async move {
            check_size(&question)?;
            asker.ask(&question, Duration::ZERO, method).await
        })
    }
}

/// The server would refuse it too, but only after it has travelled.
fn check_size(question: &impl Message) -> Result<(), ApiError> {
    match question.encoded_len() {
        ..=MESSAGE_LIMIT => Ok(()),
        length => Err(ApiError::new(ErrorKind::Invalid, convert::too_large(length, MESSAGE_LIMIT))),
    }
}

impl Api for Client {
    fn submit(&self, request: SubmitRequest) -> Answer<Submitted> {
        self.ask(request, |mut to, it| async move { to.submit(it).await })
    }

    fn jobs(&self, filter: JobFilter, consistency: Consistency) -> Answer<JobPage> {
        self.ask((filter, consistency), |mut to, it| async move { to.list_jobs(it).await })
    }

    fn job(&self, id: JobId, consistency: Consistency) -> Answer<JobDetail> {
        self.ask((id, consistency), |mut to, it| async move { to.get_job(it).await })
    }

    fn tasks(&self, filter: TaskFilter, consistency: Consistency) -> Answer<TaskPage> {
        self.ask((filter, consistency), |mut to, it| async move { to.list_tasks(it).await })
    }

    fn explain(&self, target: TargetRef, consistency: Consistency) -> Answer<Explanation> {
        self.ask((target, consistency), |mut to, it| async move { to.explain(it).await })
    }

    /// Controllers that do not remember keys yet refuse them. They are asked without one, and once.
    fn act_once(&self, request: ActRequest) -> Answer<Acted> {
        let asker = self.asker.clone();
        Box::pin(async move {
            let method = |mut to: Stub, it| async move { to.act_on_job(it).await };
            if request.key.is_some() {
                let question = proto::ActOnJobRequest::from(request.clone());
                match asker.ask(&question, Duration::ZERO, method).await {
                    Err(error) if error.kind == ErrorKind::Invalid && !asker.forwarding => {}
                    answer => return answer,
                }
            }
            let question = proto::ActOnJobRequest::from(ActRequest { key: None, ..request });
            asker.ask_once(&question, method).await
        })
    }

    fn wait(&self, jobs: Vec<JobId>, timeout: Duration) -> Answer<WaitAnswer> {
        let asker = self.asker.clone();
        Box::pin(async move { asker.wait(jobs, timeout).await })
    }

    fn logs(&self, request: LogRequest) -> Answer<LogStream> {
        let asker = self.asker.clone();
        Box::pin(async move { Ok(LogReader::open(asker, request).await?.into_stream()) })
    }

    fn workers(&self, consistency: Consistency) -> Answer<Vec<WorkerView>> {
        self.ask(consistency, |mut to, it| async move { to.list_workers(it).await })
    }

    fn act_on_worker(&self, worker: String, action: WorkerAction) -> Answer<()> {
        self.ask((worker, action), |mut to, it| async move { to.act_on_worker(it).await })
    }

    fn gpus(&self, consistency: Consistency) -> Answer<Vec<GpuView>> {
        self.ask(consistency, |mut to, it| async move { to.list_gpus(it).await })
    }

    fn queues(&self, consistency: Consistency) -> Answer<Vec<QueueView>> {
        self.ask(consistency, |mut to, it| async move { to.list_queues(it).await })
    }

    fn put_queue(&self, name: String, queue: Queue) -> Answer<()> {
        self.ask((name, queue), |mut to, it| async move { to.put_queue(it).await })
    }

    fn rules(&self, consistency: Consistency) -> Answer<Rules> {
        self.ask(consistency, |mut to, it| async move { to.get_rules(it).await })
    }

    fn change_rules(&self, change: RuleChange) -> Answer<()> {
        self.ask(change, |mut to, it| async move { to.change_rules(it).await })
    }

    fn tokens(&self, consistency: Consistency) -> Answer<Vec<TokenView>> {
        self.ask(consistency, |mut to, it| async move { to.list_tokens(it).await })
    }

    fn change_tokens(&self, change: TokenChange) -> Answer<()> {
        self.ask(change, |mut to, it| async move { to.change_tokens(it).await })
    }

    fn usage(&self, filter: UsageFilter, consistency: Consistency) -> Answer<UsageReport> {
        self.ask((filter, consistency), |mut to, it| async move { to.get_usage(it).await })
    }

    fn events(&self, filter: EventFilter, consistency: Consistency) -> Answer<EventPage> {
        let asker = self.asker.clone();
        Box::pin(async move {
            let timeout = filter.patience;
            let question = proto::EventsRequest::from((filter, consistency));
            let method = |mut to: Stub, it| async move { to.get_events(it).await };
            asker.ask(&question, timeout, method).await
        })
    }

    fn status(&self, consistency: Consistency) -> Answer<StatusView> {
        self.ask(consistency, |mut to, it| async move { to.get_status(it).await })
    }

    fn cluster(&self) -> Answer<ClusterView> {
        self.ask((), |mut to, it| async move { to.get_cluster(it).await })
    }

    fn act_on_members(&self, action: MemberAction) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move {
            let asker = &this.asker;
            let action = match action {
                // Whoever is named can be asked to lead twice; the next best one would be another each time.
                MemberAction::TransferLeader { to: None } => {
                    MemberAction::TransferLeader { to: this.cluster().await?.successor() }
                }
                action => action,
            };
            let question = proto::ActOnMembersRequest::from(action);
            check_size(&question)?;
            let method = |mut to: Stub, it| async move { to.act_on_members(it).await };
            // Somebody who is in a hurry has said so.
            let is_patient = asker.deadline >= ClientConfig::DEFAULT_DEADLINE;
            let more = if is_patient { A_CHANGE_OF_MEMBERS } else { Duration::ZERO };
            asker.ask(&question, more, method).await
        })
    }

    /// From the first controller that begins one. When it breaks off there is no going on elsewhere: another one's is
    /// another file.
    fn backup(&self) -> Answer<BackupStream> {
        let asker = self.asker.clone();
        Box::pin(async move {
            let mut tries = Retries::new(asker.deadline);
            let method = |mut stub: Stub, it| async move { stub.backup(it).await };
            let question = proto::Nothing {};
            let (line, chunks) = asker.call(&question, Duration::ZERO, &mut tries, method).await?;
            let chunks = chunks.map(move |chunk| {
                let chunk: Result<proto::BackupChunk, Status> = chunk;
                chunk
                    .map(|chunk| chunk.data)
                    .map_err(|status| asker.classify(&line, &status).into_error())
            });
            Ok(transport::until_error(chunks).boxed())
        })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("route", &self.asker.route).finish_non_exhaustive()
    }
}

/// Omits the token, to keep it out of logs.
impl fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientConfig")
            .field("controllers", &self.controllers)
            .field("token", &self.token.as_ref().map(|_| "…"))
            .field("deadline", &self.deadline)
            .finish()
    }
}
