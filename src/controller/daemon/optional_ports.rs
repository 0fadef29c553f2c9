//! The ports without which a controller also works: those of the HTTP API and of the gateway. While one is unavailable, that is a
//! listed problem, and the controller keeps trying it.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::watch, time::sleep};
use tracing::{info, warn};

use super::port::Port;
use crate::raft::Raft;
use drigs_client::api::machines::{PortStatus, files};
use drigs_client::durable;
use drigs_client::rpc::{dialer::Dialer, discovery};
use drigs_core::model::{Problem, ProblemKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Http,
    Gateway,
}

pub struct OptionalPorts {
    raft: Raft,
    http: SocketAddr,
    unavailable: watch::Sender<BTreeMap<Purpose, Problem>>,
}

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

impl OptionalPorts {
    pub fn new(raft: Raft, http: SocketAddr) -> Arc<OptionalPorts> {
        Arc::new(OptionalPorts { raft, http, unavailable: watch::Sender::default() })
    }

    /// Tries the port once. The returned future yields the listener, at once or as soon as the port is available.
    pub async fn open(
        self: &Arc<Self>,
        purpose: Purpose,
        address: SocketAddr,
    ) -> BoxFuture<'static, TcpListener> {
        let (this, mut listener) = (self.clone(), self.try_listen(purpose, address).await);
        Box::pin(async move {
            loop {
                if let Some(listener) = listener {
                    return listener;
                }
                sleep(RETRY_INTERVAL).await;
                listener = this.try_listen(purpose, address).await;
            }
        })
    }

    /// In a lab, passes the problems to the machine agent. Otherwise keeps them in `listed`, on the leader with those of the others.
    pub async fn publish(
        self: Arc<Self>,
        listed: Arc<Mutex<Vec<Problem>>>,
        dialer: Option<Dialer>,
    ) {
        let mut changes = self.unavailable.subscribe();
        let mut saved = None;
        loop {
            changes.mark_unchanged();
            let mut problems = discovery::OptionalPorts::problems(&*self);
            if self.raft.host().is_none() {
                if let Some(dialer) = &dialer {
                    problems.extend(self.ask_others(dialer).await);
                }
                *listed.lock() = problems;
            } else if saved.as_ref() != Some(&problems) && self.save(problems.clone()).await {
                saved = Some(problems);
            }
            let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
        }
    }

    async fn try_listen(&self, purpose: Purpose, address: SocketAddr) -> Option<TcpListener> {
        let result = Port::bind(address).await.and_then(Port::listen);
        let problem = result.as_ref().err().map(|it| self.problem(purpose, address.port(), it));
        self.unavailable.send_if_modified(|all| {
            let old = match problem.clone() {
                Some(problem) => all.insert(purpose, problem),
                None => all.remove(&purpose),
            };
            match &problem {
                _ if old == problem => return false,
                Some(problem) => warn!(%problem, "continuing without a port"),
                None => info!(%address, "the port is available again"),
            }
            true
        });
        result.ok()
    }

    fn problem(&self, purpose: Purpose, port: u16, error: &anyhow::Error) -> Problem {
        let is_managed = self.raft.host().is_some();
        let (service, change) = match (purpose, is_managed) {
            (Purpose::Http, true) => {
                ("dashboard, HTTP API or metrics", "run `drigs cluster http-port PORT`")
            }
            (Purpose::Http, false) => {
                ("dashboard, HTTP API or metrics", "restart the controller with another --http")
            }
            (Purpose::Gateway, true) => (
                "gateway for services",
                "run `sudo drigs join --gateway-port PORT` on that machine",
            ),
            (Purpose::Gateway, false) => {
                ("gateway for services", "restart the controller with another --gateway")
            }
        };
        let cause =
            format!("controller {} has no {service} on port {port}: {error:#}", self.raft.id());
        let remedy =
            format!("{change}, or make the port available, and the controller takes it by itself");
        Problem::new(ProblemKind::Port, cause, remedy)
    }

    /// A controller that does not answer is a problem of its own.
    async fn ask_others(&self, dialer: &Dialer) -> Vec<Problem> {
        let mut others = self.raft.members().borrow().clone();
        let is_leader = self.raft.leadership().borrow().is_me;
        others.retain(|id, _| is_leader && *id != self.raft.id());
        let replies =
            join_all(others.values().map(|at| discovery::port_problems(dialer, at))).await;
        replies.into_iter().flatten().flatten().collect()
    }

    async fn save(&self, problems: Vec<Problem>) -> bool {
        let status = PortStatus { http_port: self.http.port(), problems };
        let path = self.raft.dir().join(files::PORTS);
        let save = move || durable::replace(&path, &serde_json::to_vec(&status)?, 0o600);
        let saved = self.raft.executor().blocking(save).await.flatten();
        saved.inspect_err(|error| warn!(%error, "cannot save the state of the ports")).is_ok()
    }
}

impl discovery::OptionalPorts for OptionalPorts {
    fn http(&self) -> Option<SocketAddr> {
        (!self.unavailable.borrow().contains_key(&Purpose::Http)).then_some(self.http)
    }

    fn problems(&self) -> Vec<Problem> {
        self.unavailable.borrow().values().cloned().collect()
    }
}
