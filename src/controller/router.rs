//! Any controller answers: what only the leader can say is asked of the leader, over and over until there is one or the
//! client's patience ends. So a client sees a change of leaders as a slow answer, not as an error.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use futures::future::join_all;
use rand::RngExt;
use tokio::{sync::watch, time::Instant};

use crate::controller::{events, local::LocalApi, spans, usage};
use crate::model::{Explanation, JobId, Queue, RuleChange, Rules, TokenChange};
use crate::raft::{Leadership, NodeId};
use crate::rpc::{
    api::{
        ActRequest, Acted, Answer, Api, ApiError, BackupStream, ClusterView, Consistency,
        ErrorKind, EventFilter, EventPage, GpuView, JobDetail, JobFilter, JobPage, LogRequest,
        LogStream, MemberAction, QueueView, StatusView, SubmitRequest, Submitted, TargetRef,
        TaskFilter, TaskPage, TokenView, UsageFilter, UsageReport, WaitAnswer, WorkerAction,
        WorkerView, new_key,
    },
    client::{Client, ClientConfig},
    connector::Connector,
};
use crate::telemetry::traces::traces;

/// What clients of this controller talk to.
#[derive(Clone, Debug)]
pub struct Router {
    local: LocalApi,
    token: Option<String>,
    connector: Connector,
    /// The leader last forwarded to, and the way there.
    leader: Arc<Mutex<Option<(String, Client)>>>,
    /// The ways to those that are asked for what only they know.
    others: Arc<Mutex<BTreeMap<String, Client>>>,
}

/// How long a request may look for a leader. Less than a client waits for one controller, so that it hears why.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The same once the last leader was not heard for a while: a client in a hurry shall hear why, too.
const LITTLE_HOPE: Duration = Duration::from_millis(500);
/// How long one forwarded try may take before the leader is looked for again.
const TRY: Duration = Duration::from_secs(5);
/// How long another controller may take to say what only it knows.
const ASK_OTHERS: Duration = Duration::from_secs(1);

impl Router {
    pub fn new(local: LocalApi, token: Option<String>, connector: Connector) -> Self {
        Router { local, token, connector, leader: Arc::default(), others: Arc::default() }
    }

    /// Lets the leader answer. Everything asked through here may be asked twice: reads change nothing, submissions and
    /// actions carry a key, and the rest sets what is already set.
    fn ask<T, F>(&self, ask: F) -> Answer<T>
    where
        T: Send + 'static,
        F: Fn(&dyn Api) -> Answer<T> + Send + Sync + 'static,
    {
        self.ask_patiently(Duration::ZERO, ask)
    }

    /// For what may be done twice if it is asked twice: waits for a leader, and lets it answer or not.
    fn ask_once<T, F>(&self, ask: F) -> Answer<T>
    where
        T: Send + 'static,
        F: Fn(&dyn Api) -> Answer<T> + Send + Sync + 'static,
    {
        let mut leadership = self.local.raft.leadership();
        let asking = self.ask_leader(Duration::ZERO, false, ask);
        Box::pin(async move {
            let led = leadership.wait_for(|now| now.leader_address.is_some());
            // Without one, `asking` says why.
            let _ = tokio::time::timeout(TIMEOUT, led).await;
            asking.await
        })
    }

    /// For what takes its time by nature: `more` is added to what the leader may take to answer.
    fn ask_patiently<T, F>(&self, more: Duration, ask: F) -> Answer<T>
    where
        T: Send + 'static,
        F: Fn(&dyn Api) -> Answer<T> + Send + Sync + 'static,
    {
        self.ask_leader(more, true, ask)
    }

    /// `again`: for as long as its patience lasts, it asks whoever leads then.
    fn ask_leader<T, F>(&self, more: Duration, again: bool, ask: F) -> Answer<T>
    where
        T: Send + 'static,
        F: Fn(&dyn Api) -> Answer<T> + Send + Sync + 'static,
    {
        let this = self.clone();
        Box::pin(async move {
            let began = Instant::now();
            let deadline = began + TIMEOUT;
            let mut leadership = this.local.raft.leadership();
            loop {
                let now = leadership.borrow_and_update().clone();
                let answer = match (now.is_me, now.leader_address) {
                    (true, _) => ask(&this.local).await,
                    (false, Some(address)) => match this.client(&address) {
                        Ok(client) => tokio::select! {
                            answer = tokio::time::timeout_at(deadline + more, ask(&client)) => {
                                answer.unwrap_or_else(|_| Err(ApiError::new(
                                    ErrorKind::Unavailable,
                                    format!("the leader at {address} does not answer"),
                                )))
                            }
                            () = deposed(&mut leadership, &address) => Err(ApiError::new(
                                ErrorKind::Unavailable,
                                format!("{address} lost its leadership before it answered"),
                            )),
                        },
                        Err(error) => Err(error),
                    },
                    (false, None) => Err(this.leaderless()),
                };
                let error = match answer {
                    Err(error) if error.kind == ErrorKind::Unavailable => error,
                    answer => return answer,
                };
                if !again {
                    return Err(error);
                }
                let forlorn = this.local.raft.living_leader().await.is_none();
                if forlorn && began.elapsed() >= LITTLE_HOPE {
                    // One that leads and reaches nobody has said so already.
                    let leads = this.local.raft.leadership().borrow().is_me;
                    return Err(if leads { error } else { this.leaderless() });
                }
                if Instant::now() >= deadline {
                    return Err(error);
                }
                let pause = Duration::from_millis(rand::rng().random_range(5..30));
                // A change of leaders is worth another try at once; otherwise the pause is.
                if let Ok(Err(_)) = tokio::time::timeout(pause, leadership.changed()).await {
                    // The replica has ended: it will not hear of another leader.
                    return Err(error);
                }
            }
        })
    }

    /// What each controller but `known` says by itself, if it does so soon.
    async fn ask_others<T>(
        &self,
        known: NodeId,
        ask: impl Fn(&dyn Api) -> Answer<T>,
    ) -> Vec<(NodeId, Result<T, ApiError>)> {
        let members = self.local.raft.members().borrow().clone();
        let asking = members.into_iter().filter(|(id, _)| *id != known).map(|(id, address)| {
            let answer = match id == self.local.raft.id() {
                true => Ok(ask(&self.local)),
                false => self.other(&address).map(|client| ask(&client)),
            };
            async move {
                match answer {
                    Ok(answer) => (id, answer.await),
                    Err(error) => (id, Err(error)),
                }
            }
        });
        join_all(asking).await
    }

    fn other(&self, address: &str) -> Result<Client, ApiError> {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = others.get(address) {
            return Ok(known.clone());
        }
        let members = self.local.raft.members().borrow().clone();
        others.retain(|known, _| members.values().any(|member| member == known));
        let client = self.client_of(address, ASK_OTHERS)?;
        others.insert(address.to_owned(), client.clone());
        Ok(client)
    }

    fn client_of(&self, address: &str, deadline: Duration) -> Result<Client, ApiError> {
        let (controllers, token) = (vec![address.to_owned()], self.token.clone());
        Client::forwarding(self.connector.clone(), ClientConfig { controllers, token, deadline })
    }

    fn leaderless(&self) -> ApiError {
        let why = match self.local.raft.bootstrap_blocker() {
            Some(why) => format!("this controller has not joined a cluster yet: {why}"),
            None => {
                String::from("no leader: a majority of the controllers cannot reach each other")
            }
        };
        ApiError::new(ErrorKind::Unavailable, why)
    }

    fn client(&self, address: &str) -> Result<Client, ApiError> {
        let mut known = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        match &*known {
            Some((leader, client)) if leader == address => Ok(client.clone()),
            _ => {
                let client = self.client_of(address, TRY)?;
                *known = Some((address.to_owned(), client.clone()));
                Ok(client)
            }
        }
    }
}

/// Waits until the leader is not the one at `address` any more. From one that was cut off no answer comes, nor an error
/// soon.
async fn deposed(leadership: &mut watch::Receiver<Leadership>, address: &str) {
    let other = |now: &Leadership| now.leader_address.as_deref() != Some(address);
    if leadership.wait_for(other).await.is_err() {
        // This controller shuts down.
        std::future::pending().await
    }
}

impl Api for Router {
    fn members(&self) -> Vec<String> {
        self.local.members()
    }

    fn submit(&self, request: SubmitRequest) -> Answer<Submitted> {
        let began = SystemTime::now();
        let asking = self.ask(move |api| api.submit(request.clone()));
        let Some(traces) = traces() else { return asking };
        let raft = self.local.raft.clone();
        Box::pin(async move {
            let submitted = asking.await?;
            if let Some(job) = submitted.job_id {
                spans::submitted(traces, &raft, job, began);
            }
            Ok(submitted)
        })
    }

    fn jobs(&self, filter: JobFilter, consistency: Consistency) -> Answer<JobPage> {
        match consistency {
            Consistency::Stale => self.local.jobs(filter, consistency),
            Consistency::Linearizable => self.ask(move |api| api.jobs(filter.clone(), consistency)),
        }
    }

    fn job(&self, id: JobId, consistency: Consistency) -> Answer<JobDetail> {
        match consistency {
            Consistency::Stale => self.local.job(id, consistency),
            Consistency::Linearizable => self.ask(move |api| api.job(id, consistency)),
        }
    }

    fn tasks(&self, filter: TaskFilter, consistency: Consistency) -> Answer<TaskPage> {
        match consistency {
            Consistency::Stale => self.local.tasks(filter, consistency),
            Consistency::Linearizable => {
                self.ask(move |api| api.tasks(filter.clone(), consistency))
            }
        }
    }

    fn explain(&self, target: TargetRef, consistency: Consistency) -> Answer<Explanation> {
        match consistency {
            Consistency::Stale => self.local.explain(target, consistency),
            Consistency::Linearizable => self.ask(move |api| api.explain(target, consistency)),
        }
    }

    fn act_once(&self, request: ActRequest) -> Answer<Acted> {
        match (self.local.remembers_actions(), &request.key) {
            (false, None) => self.ask_once(move |api| api.act_once(request.clone())),
            // It says that it does not.
            (false, Some(_)) => self.local.act_once(request),
            (true, _) => {
                let key = request.key.or_else(|| Some(new_key()));
                let request = ActRequest { key, ..request };
                self.ask(move |api| api.act_once(request.clone()))
            }
        }
    }

    fn wait(&self, jobs: Vec<JobId>, timeout: Duration) -> Answer<WaitAnswer> {
        // The forwarded call must come back before this side takes the leader for dead.
        let timeout = timeout.min(TRY / 2);
        self.ask_patiently(TRY, move |api| api.wait(jobs.clone(), timeout))
    }

    fn logs(&self, request: LogRequest) -> Answer<LogStream> {
        self.ask_patiently(TRY, move |api| api.logs(request.clone()))
    }

    fn workers(&self, consistency: Consistency) -> Answer<Vec<WorkerView>> {
        match consistency {
            Consistency::Stale => self.local.workers(consistency),
            Consistency::Linearizable => self.ask(move |api| api.workers(consistency)),
        }
    }

    fn act_on_worker(&self, worker: String, action: WorkerAction) -> Answer<()> {
        self.ask(move |api| api.act_on_worker(worker.clone(), action.clone()))
    }

    fn gpus(&self, consistency: Consistency) -> Answer<Vec<GpuView>> {
        match consistency {
            Consistency::Stale => self.local.gpus(consistency),
            Consistency::Linearizable => self.ask(move |api| api.gpus(consistency)),
        }
    }

    fn queues(&self, consistency: Consistency) -> Answer<Vec<QueueView>> {
        match consistency {
            Consistency::Stale => self.local.queues(consistency),
            Consistency::Linearizable => self.ask(move |api| api.queues(consistency)),
        }
    }

    fn put_queue(&self, name: String, queue: Queue) -> Answer<()> {
        self.ask(move |api| api.put_queue(name.clone(), queue.clone()))
    }

    fn rules(&self, consistency: Consistency) -> Answer<Rules> {
        match consistency {
            Consistency::Stale => self.local.rules(consistency),
            Consistency::Linearizable => self.ask(move |api| api.rules(consistency)),
        }
    }

    fn change_rules(&self, change: RuleChange) -> Answer<()> {
        self.ask(move |api| api.change_rules(change.clone()))
    }

    fn tokens(&self, consistency: Consistency) -> Answer<Vec<TokenView>> {
        match consistency {
            Consistency::Stale => self.local.tokens(consistency),
            Consistency::Linearizable => self.ask(move |api| api.tokens(consistency)),
        }
    }

    fn change_tokens(&self, change: TokenChange) -> Answer<()> {
        self.ask(move |api| api.change_tokens(change.clone()))
    }

    /// How busy GPUs were each controller knows only of the time in which it led.
    fn usage(&self, filter: UsageFilter, consistency: Consistency) -> Answer<UsageReport> {
        if consistency == Consistency::Stale {
            return self.local.usage(filter, consistency);
        }
        let this = self.clone();
        let all = UsageFilter { limit: 10_000, ..filter.clone() };
        Box::pin(async move {
            let asking = this.ask(move |api| api.usage(filter.clone(), consistency));
            let mut report = asking.await?;
            let own = |api: &dyn Api| api.usage(all.clone(), Consistency::Stale);
            for (id, answer) in this.ask_others(report.answered_by, own).await {
                match answer {
                    Ok(other) => usage::add_others(&mut report, other),
                    Err(_) => report.unheard.push(id),
                }
            }
            Ok(report)
        })
    }

    /// What the log tells, the leader knows first; without one, this controller says what it knows. Who was asked for what, each says
    /// for itself.
    fn events(&self, filter: EventFilter, consistency: Consistency) -> Answer<EventPage> {
        if consistency == Consistency::Stale {
            return self.local.events(filter, consistency);
        }
        let this = self.clone();
        Box::pin(async move {
            // The forwarded call must come back before this side takes the leader for dead.
            let timeout = filter.patience.min(TRY / 2);
            let asked = EventFilter { patience: timeout, ..filter.clone() };
            let asking = this.ask_patiently(TRY, move |api| api.events(asked.clone(), consistency));
            let mut page = match asking.await {
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    this.local.events(filter.clone(), Consistency::Stale).await?
                }
                answer => answer?,
            };
            let is_first = filter.after.is_none();
            let own = EventFilter { own: !is_first, patience: Duration::ZERO, ..filter.clone() };
            let own = |api: &dyn Api| api.events(own.clone(), Consistency::Stale);
            let others = this.ask_others(page.answered_by, own).await.into_iter();
            let others = others.filter_map(|(id, answer)| Some((id, answer.ok()?))).collect();
            let most = is_first.then_some(filter.limit as usize);
            events::merge(&mut page, others, most);
            Ok(page)
        })
    }

    fn status(&self, consistency: Consistency) -> Answer<StatusView> {
        match consistency {
            Consistency::Stale => self.local.status(consistency),
            Consistency::Linearizable => self.ask(move |api| api.status(consistency)),
        }
    }

    /// The leader knows most; without one, this controller says what it knows.
    fn cluster(&self) -> Answer<ClusterView> {
        let this = self.clone();
        Box::pin(async move {
            if this.local.raft.living_leader().await.is_some() {
                match this.ask(|api| api.cluster()).await {
                    Err(error) if error.kind == ErrorKind::Unavailable => {}
                    answer => return answer,
                }
            }
            this.local.cluster().await
        })
    }

    fn act_on_members(&self, action: MemberAction) -> Answer<()> {
        self.ask_patiently(TRY, move |api| api.act_on_members(action.clone()))
    }

    /// Of this controller: any may be asked, and none is held up.
    fn backup(&self) -> Answer<BackupStream> {
        self.local.backup()
    }
}
