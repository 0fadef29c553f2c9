//! A fake controller that records its requests and responds with the samples.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use crate::api::{
    ActRequest, Acted, Answer, Api, ApiError, BackupStream, ClusterView, Consistency, ErrorKind,
    EventFilter, EventPage, GpuView, JobDetail, JobFilter, JobPage, LogChunk, LogRequest,
    LogStream, MemberAction, QueueView, StatusView, SubmitRequest, Submitted, TargetRef,
    TaskFilter, TaskPage, TokenView, UsageFilter, UsageReport, WaitAnswer, WorkerAction,
    WorkerView,
};
use crate::rpc::samples;
use crate::rpc::{
    admit::{Admit, AdmitWorker, WorkerPrincipal},
    auth,
    client::{Client, ClientConfig},
    server::{Services, serve},
};
use drigs_core::model::{
    Explanation, IdempotencyKey, JobId, Queue, RuleChange, Rules, TokenChange,
};

#[derive(Default)]
pub struct Fake {
    /// While set, every call fails with this error.
    pub refusal: Mutex<Option<ApiError>>,
    /// Never respond.
    pub hangs: bool,
    /// The delay of each response.
    pub delay: Duration,
    /// Number of `wait` calls that still report unfinished jobs.
    pub waits_left: AtomicUsize,
    /// The chunks that `logs` streams, one list per call.
    pub logs: Mutex<Vec<Vec<Result<LogChunk, ApiError>>>>,
    pub requests: Mutex<Vec<String>>,
    /// The idempotency keys of the job actions received.
    pub keys: Mutex<Vec<Option<IdempotencyKey>>>,
    pub members: Vec<String>,
}

impl Fake {
    pub fn refusing(kind: ErrorKind, message: &str) -> Fake {
        Fake { refusal: Mutex::new(Some(ApiError::new(kind, message))), ..Fake::default() }
    }

    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    fn answer<T: Send + 'static>(&self, request: String, answer: T) -> Answer<T> {
        self.requests.lock().unwrap().push(request);
        if self.hangs {
            return std::future::pending().boxed();
        }
        let answer = match self.refusal.lock().unwrap().clone() {
            Some(error) => Err(error),
            None => Ok(answer),
        };
        let delay = self.delay;
        async move {
            tokio::time::sleep(delay).await;
            answer
        }
        .boxed()
    }
}

impl Api for Fake {
    fn submit(&self, request: SubmitRequest) -> Answer<Submitted> {
        self.answer(format!("{request:?}"), samples::submitted())
    }

    fn jobs(&self, filter: JobFilter, consistency: Consistency) -> Answer<JobPage> {
        self.answer(format!("{filter:?} {consistency:?}"), samples::page())
    }

    fn job(&self, id: JobId, consistency: Consistency) -> Answer<JobDetail> {
        self.answer(format!("{id:?} {consistency:?}"), samples::detail())
    }

    fn tasks(&self, filter: TaskFilter, consistency: Consistency) -> Answer<TaskPage> {
        self.answer(format!("{filter:?} {consistency:?}"), samples::task_page())
    }

    fn explain(&self, target: TargetRef, consistency: Consistency) -> Answer<Explanation> {
        self.answer(format!("{target:?} {consistency:?}"), samples::explanation())
    }

    fn members(&self) -> Vec<String> {
        self.members.clone()
    }

    fn act_once(&self, ActRequest { target, action, by, key }: ActRequest) -> Answer<Acted> {
        self.keys.lock().unwrap().push(key);
        self.answer(format!("{target:?} {action:?} {by:?}"), samples::acted())
    }

    fn wait(&self, jobs: Vec<JobId>, timeout: Duration) -> Answer<WaitAnswer> {
        let left = self.waits_left.load(Ordering::SeqCst);
        self.waits_left.store(left.saturating_sub(1), Ordering::SeqCst);
        let answer = WaitAnswer { done: left == 0, ..samples::wait_answer() };
        self.answer(format!("{jobs:?} within {} s", timeout.as_secs_f64().ceil()), answer)
    }

    fn logs(&self, request: LogRequest) -> Answer<LogStream> {
        let mut logs = self.logs.lock().unwrap();
        let chunks = if logs.is_empty() { Vec::new() } else { logs.remove(0) };
        drop(logs);
        self.answer(format!("{request:?}"), stream::iter(chunks).boxed())
    }

    fn workers(&self, consistency: Consistency) -> Answer<Vec<WorkerView>> {
        self.answer(format!("workers {consistency:?}"), vec![samples::worker()])
    }

    fn act_on_worker(&self, worker: String, action: WorkerAction) -> Answer<()> {
        self.answer(format!("{worker} {action:?}"), ())
    }

    fn gpus(&self, consistency: Consistency) -> Answer<Vec<GpuView>> {
        self.answer(format!("gpus {consistency:?}"), vec![samples::gpu_view()])
    }

    fn queues(&self, consistency: Consistency) -> Answer<Vec<QueueView>> {
        self.answer(format!("queues {consistency:?}"), vec![samples::queue_view()])
    }

    fn put_queue(&self, name: String, queue: Queue) -> Answer<()> {
        self.answer(format!("{name} {queue:?}"), ())
    }

    fn rules(&self, consistency: Consistency) -> Answer<Rules> {
        self.answer(format!("rules {consistency:?}"), samples::rules())
    }

    fn change_rules(&self, change: RuleChange) -> Answer<()> {
        self.answer(format!("{change:?}"), ())
    }

    fn tokens(&self, consistency: Consistency) -> Answer<Vec<TokenView>> {
        self.answer(format!("tokens {consistency:?}"), samples::tokens())
    }

    fn change_tokens(&self, change: TokenChange) -> Answer<()> {
        self.answer(format!("{change:?}"), ())
    }

    fn usage(&self, filter: UsageFilter, consistency: Consistency) -> Answer<UsageReport> {
        self.answer(format!("{filter:?} {consistency:?}"), samples::usage())
    }

    fn events(&self, filter: EventFilter, consistency: Consistency) -> Answer<EventPage> {
        self.answer(format!("{filter:?} {consistency:?}"), samples::events())
    }

    fn status(&self, consistency: Consistency) -> Answer<StatusView> {
        self.answer(format!("status {consistency:?}"), samples::status())
    }

    fn cluster(&self) -> Answer<ClusterView> {
        self.answer("cluster".into(), samples::cluster())
    }

    fn backup(&self) -> Answer<BackupStream> {
        let chunks = ["a ", "backup"].map(|text| Ok(bytes::Bytes::from(text)));
        self.answer(String::from("backup"), stream::iter(chunks).boxed())
    }

    fn act_on_members(&self, action: MemberAction) -> Answer<()> {
        self.answer(format!("{action:?}"), ())
    }
}

/// A server on loopback, until it is dropped or stopped.
pub struct Running {
    pub address: String,
    pub shutdown: CancellationToken,
    pub task: JoinHandle<std::io::Result<()>>,
}

pub const TOKEN: &str = "open sesame";

pub async fn run(api: Arc<Fake>) -> Running {
    start(any_port().await, services(api)).await
}

pub fn services(api: Arc<Fake>) -> Services {
    let admission = Arc::new(ClientAdmission(api));
    Services::default().api(admission.clone(), admission)
}

/// Admits workers that present [`TOKEN`].
pub struct WorkerAdmission;

impl AdmitWorker for WorkerAdmission {
    fn admit_worker(&self, credential: Option<&str>, _: Option<IpAddr>) -> Answer<WorkerPrincipal> {
        std::future::ready(check_token(credential).map(|()| WorkerPrincipal::Any)).boxed()
    }
}

/// Admits clients that present [`TOKEN`].
pub struct ClientAdmission(pub Arc<Fake>);

impl Admit for ClientAdmission {
    fn admit(&self, credential: Option<&str>, _: Option<IpAddr>) -> Answer<Arc<dyn Api>> {
        let admitted = check_token(credential).map(|()| self.0.clone() as Arc<dyn Api>);
        std::future::ready(admitted).boxed()
    }
}

fn check_token(credential: Option<&str>) -> Result<(), ApiError> {
    match credential {
        Some(TOKEN) => Ok(()),
        Some(_) => Err(auth::invalid_token()),
        None => Err(auth::missing_token()),
    }
}

/// Listens on a port that stays reserved after the listener is closed.
pub async fn any_port() -> TcpListener {
    TcpListener::bind(test_support::ports::reserve()).await.unwrap()
}

pub async fn start(listener: TcpListener, services: Services) -> Running {
    start_with_drain(listener, services, Duration::from_millis(200)).await
}

pub async fn start_with_drain(
    listener: TcpListener,
    services: Services,
    drain: Duration,
) -> Running {
    let address = listener.local_addr().unwrap().to_string();
    let shutdown = CancellationToken::new();
    let stop = shutdown.clone().cancelled_owned();
    let task = tokio::spawn(serve(listener, services, None, stop, drain));
    Running { address, shutdown, task }
}

impl Running {
    /// Stops the server as if its process were killed. Returns once the port is free.
    pub async fn kill(self) {
        self.task.abort();
        let _ = self.task.await;
    }

    pub fn socket(&self) -> SocketAddr {
        self.address.parse().unwrap()
    }
}

/// Returns a client whose deadline is long enough for a busy machine.
pub fn client(addresses: &[&str]) -> Client {
    client_within(addresses, Duration::from_secs(60))
}

pub fn client_within(addresses: &[&str], deadline: Duration) -> Client {
    let controllers = addresses.iter().map(|it| (*it).to_owned()).collect();
    Client::new(ClientConfig { controllers, token: Some(TOKEN.into()), deadline }).unwrap()
}
